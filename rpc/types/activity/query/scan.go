package query

import (
	"context"
	"iter"
	"slices"
	"sync"

	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/columnar"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// scan passes the events of a project to a consumer.
type scan struct {
	*Engine
	Range
	project      *project.Project
	columns      event.Columns
	includesBots bool
	filter       condition
	people       *people
	consumer     consumer
	// person, if set, restricts the scan to one person. Other people's identity links, and files without this person, are skipped.
	person string

	// tombstoneBytes is the memory used by the current partition's tombstones, in bytes.
	tombstoneBytes int
}

// Estimates of the memory that scanning a partition needs. weightCost is the bytes needed per byte of unflushed events (the
// partition's OpenWeight), and tombstoneCost is the bytes needed per tombstone.
const weightCost, tombstoneCost = 3, 160

func (s *scan) run(ctx context.Context) error {
	s.From = max(s.From, s.project.RetentionCutoff(serve.Now(s.node).UnixMilli()))
	lists, err := calls.Map(ctx, store.PartitionConcurrency, s.project.Partitions, s.store.List)
	if err != nil {
		return err
	}

	events := 0
	for _, listed := range lists {
		for _, f := range s.inRange(listed.Files) {
			events += int(f.Events)
		}
	}

	if events > maxEvents && s.person == "" {
		return serve.Invalidf("the files for this range have %d events, and a query reads at most %d: %s", events, maxEvents, exportHint)
	}

	for i, listed := range lists {
		if err := s.partition(ctx, s.project.Partitions[i], listed); err != nil {
			return err
		}
		s.consumer.endPartition()
		s.people.endPartition()
	}
	return s.check(ctx)
}

func (s *scan) inRange(files []*state.File) []*state.File {
	return slices.DeleteFunc(slices.Clone(files), func(f *state.File) bool { return !s.Overlaps(f.MinTime, f.MaxTime) })
}

// check returns an error if the query has exceeded its size or time limits.
func (s *scan) check(ctx context.Context) error {
	size, err := s.consumer.size()
	if err != nil {
		return err
	}
	if size+s.people.size()+s.tombstoneBytes > s.memory {
		return serve.Invalidf("the query needs more than the %d MiB that --memory leaves for one: %s", s.memory>>20, exportHint)
	}
	return ctx.Err()
}

func (s *scan) partition(ctx context.Context, partition []byte, listed *state.Listed) error {
	if listed.End == 0 {
		return nil
	}

	// Read links before tombstones. A concurrent erasure replaces links with tombstones, and in the opposite order the query could
	// see neither.
	ids, err := s.readLinks(ctx, partition)
	if err != nil {
		return err
	}

	tombstones, err := s.store.Tombstones(ctx, s.project, partition)
	if err != nil {
		return err
	}

	if s.tombstoneBytes = tombstones.Len() * tombstoneCost; weightCost*int(listed.Partition.OpenWeight) > s.memory {
		return serve.Errorf(serve.Unavailable, "too many events wait to be written to files: try again in a moment")
	}

	open, err := s.store.Unflushed(ctx, partition, listed, tombstones, listed.Partition.OpenWeight+1, func() {})
	if err != nil {
		return err
	}

	if err := s.add(ctx, slices.Values(open.Events), new(store.Tombstones)); err != nil {
		return err
	}

	columns := s.columns | event.TombstoneColumns
	if listed.Partition.Applied == listed.Partition.Marked {
		columns = s.columns
		tombstones = new(store.Tombstones)
	}

	for table, err := range s.tables(ctx, s.inRange(listed.Files), columns, ids) {
		if err == nil && table != nil {
			err = s.add(ctx, table.All(), tombstones)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readLinks loads a partition's identity links (anonymous id to user id) into s.people. If s.person is set, it loads only that
// person's links, and returns all of that person's ids.
func (s *scan) readLinks(ctx context.Context, partition []byte) (ids []string, _ error) {
	var only [][]byte
	if s.person != "" {
		hash := s.project.Hash(project.ForUser, s.person)
		only = [][]byte{hash[:]}
		ids = []string{s.person}
	}

	err := s.store.Each(ctx, machine.OpLinks, partition, only, func(page *state.Listed) error {
		for _, l := range page.Links {
			s.people.link(l.AnonymousId, l.UserId)
			if s.person != "" {
				ids = append(ids, l.AnonymousId)
			}
		}
		return s.check(ctx)
	})

	return ids, err
}

func (s *scan) add(ctx context.Context, events iter.Seq[*event.Event], tombstones *store.Tombstones) error {
	const checkEvery = 1024
	seen := 0
	for e := range events {
		if seen++; seen%checkEvery == 0 {
			if err := s.check(ctx); err != nil {
				return err
			}
		}

		isLeftOut := e.Time < s.From || e.Time >= s.To || (e.Bot && !s.includesBots)
		if !isLeftOut && tombstones.Apply(e) != machine.Erased {
			s.consumer.add(e, s.filter.matches(e))
		}
	}

	return s.check(ctx)
}

// tables yields the requested columns of each file. It prefetches the next files to hide the bucket's latency.
func (s *scan) tables(ctx context.Context, files []*state.File, columns event.Columns, ids []string) iter.Seq2[*columnar.Table, error] {
	type result struct {
		table *columnar.Table
		err   error
	}

	return func(yield func(*columnar.Table, error) bool) {
		var readers sync.WaitGroup
		defer readers.Wait()

		ctx, cancel := context.WithCancel(ctx)
		defer cancel()

		const maxAhead, maxAheadBytes = 8, 2 * machine.FlushWeight
		var ahead []chan result
		aheadBytes := 0
		for i, f := range files {
			for next := i + len(ahead); next < len(files) && len(ahead) < maxAhead && aheadBytes < maxAheadBytes; next++ {
				done := make(chan result, 1)
				ahead = append(ahead, done)
				aheadBytes += int(files[next].RawBytes)
				readers.Go(func() {
					table, err := s.store.Read(ctx, files[next], columns, ids)
					done <- result{table, err}
				})
			}

			r := <-ahead[0]
			ahead = ahead[1:]
			aheadBytes -= int(f.RawBytes)
			if !yield(r.table, r.err) {
				return
			}
		}
	}
}
