package leader

import (
	"cmp"
	"context"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

const (
	// segmentsPerChange keeps a command small and short.
	segmentsPerChange = 256
	// inClusterFor is the age in milliseconds at which segments move to the bucket and metrics without samples are deleted.
	inClusterFor = 2 * machine.Day
)

// maintain compacts all open pages, downsamples, applies retention and moves old segments to the bucket.
func (j *job) maintain(ctx context.Context, class *database.Class) error {
	// Close the time range first, so that no page can arrive for it after it is downsampled.
	closed := machine.Floor(j.now-machine.ClosedAfter, machine.Block(1))
	if closed > max(j.metric.Closed, int64(j.metric.FirstHour)*machine.Hour) {
		if err := j.change(ctx, &state.Change{Closed: closed}, nil); err != nil {
			return err
		}
	}

	// Retention must free space even if a full disk, a corrupt segment or a failing bucket stops the other steps.
	failure := j.compactAll(ctx)
	for level := 1; level < machine.Levels && failure == nil; level++ {
		failure = j.rollUp(ctx, level)
	}

	for level := range machine.Levels {
		failure = cmp.Or(failure, j.expireAndMove(ctx, class, level))
	}

	if err := j.change(ctx, &state.Change{Tidied: true}, failure); err != nil {
		return err
	}
	return j.prune(ctx, class)
}

func (j *job) segments(ctx context.Context, level int, from, to int64) ([]*state.Segment, error) {
	listed, err := j.checkVersion(j.store.Segments(ctx, &state.List{Partition: j.partition, Level: uint32(level), From: from, To: to}))
	return listed.GetSegments(), err
}

func (j *job) drop(ctx context.Context, list []*state.Segment, expires bool) error {
	for some := range slices.Chunk(list, segmentsPerChange) {
		if err := j.change(ctx, &state.Change{Drop: some, Expires: expires}, nil); err != nil {
			return err
		}
	}
	return nil
}

func rolledUntil(level int, until int64) *state.Change {
	req := &state.Change{Rolled: make([]int64, machine.Levels)}
	req.Rolled[level] = until
	return req
}

// rollUp makes the blocks of a level whose samples can no longer change.
func (j *job) rollUp(ctx context.Context, level int) error {
	block := machine.Block(level)
	final := j.metric.Closed
	if level > 1 {
		final = j.metric.Rolled[level-1]
	}

	if final = machine.Floor(final, block); j.metric.Rolled[level] >= final {
		return nil
	}

	unfinished, err := j.segments(ctx, level, j.metric.Rolled[level], math.MaxInt64)
	if err == nil {
		err = j.drop(ctx, unfinished, false)
	}

	for err == nil && j.metric.Rolled[level] < final {
		err = j.rollUpNext(ctx, level, final)
	}
	return err
}

// rollUpNext downsamples the next non-empty block before final.
func (j *job) rollUpNext(ctx context.Context, level int, final int64) error {
	rolled, block := j.metric.Rolled[level], machine.Block(level)
	sources, err := j.segments(ctx, level-1, rolled-machine.Lookback, final-1)
	if err != nil || len(sources) == 0 {
		return j.change(ctx, rolledUntil(level, final), err)
	}

	first := slices.MinFunc(sources, func(a, b *state.Segment) int { return cmp.Compare(a.MinTime, b.MinTime) })
	from := max(machine.Floor(first.MinTime, block), rolled)
	req := &state.List{Partition: j.partition, Level: uint32(level), WithSources: true, From: from, To: from + block - 1}
	listed, err := j.checkVersion(j.store.Segments(ctx, req))
	if err != nil {
		return err
	}

	size := int64(0)
	for _, s := range listed.Segments {
		size += int64(s.RawBytes)
	}

	// Each pass takes the series of a range of IDs, so that it needs only a part of the segments.
	passes := uint64(size/machine.CompactWeight + 1)
	for pass, width := uint64(0), math.MaxUint64/passes; pass < passes && err == nil; pass++ {
		maxID := (pass+1)*width - 1
		if pass == passes-1 {
			maxID = math.MaxUint64
		}
		err = j.withMemory(ctx, size, func() error { return j.stageRollups(ctx, req, listed, pass*width, maxID) })
	}
	return j.change(ctx, rolledUntil(level, from+block), err)
}

func (j *job) stageRollups(ctx context.Context, req *state.List, listed *state.Listed, minID, maxID uint64) error {
	reading, err := j.store.ReadCompacted(ctx, req, listed, minID, maxID)
	if err != nil {
		return err
	}

	var b sample.Builder
	for _, id := range reading.IDs() {
		for column := range sample.Columns {
			samples, err := reading.Column(id, column)
			if err := cmp.Or(err, b.Add(id, column, samples)); err != nil {
				return err
			}
		}

		if err := j.stage(ctx, &b, int(req.Level)); err != nil {
			return err
		}
		if len(j.staged) < segmentsPerChange {
			continue
		}

		// Queries ignore these segments until the block is finished.
		if err := j.change(ctx, &state.Change{}, nil); err != nil {
			return err
		}
	}

	b.Finish()
	return j.stage(ctx, &b, int(req.Level))
}

// expireAndMove drops the segments of a level that are no longer needed, and moves other old ones into the bucket.
func (j *job) expireAndMove(ctx context.Context, class *database.Class, level int) error {
	until := j.now - class.Keep[level]
	if j.store.Blobs.HasBucket() {
		until = max(until, j.now-inClusterFor)
	}

	old, err := j.segments(ctx, level, 0, until)
	if err != nil {
		return err
	}

	var expired, toMove []*state.Segment
	for _, s := range old {
		isRolledUp := level+1 < machine.Levels && s.MaxTime+machine.Lookback < j.metric.Rolled[level+1]
		switch age := j.now - s.MaxTime; {
		case age > class.KeptFrom(level), age > class.Keep[level] && isRolledUp:
			expired = append(expired, s)
		case age > inClusterFor && !s.InBucket && j.store.Blobs.HasBucket():
			toMove = append(toMove, s)
		}
	}

	if err := j.drop(ctx, expired, true); err != nil {
		return err
	}

	for some := range slices.Chunk(toMove, segmentsPerChange/4) {
		if err := j.change(ctx, &state.Change{Drop: some}, j.stageInBucket(ctx, some)); err != nil {
			return err
		}
	}
	return nil
}

func (j *job) stageInBucket(ctx context.Context, list []*state.Segment) error {
	for _, s := range list {
		stored, err := j.store.Stored(ctx, s)
		if err != nil {
			return err
		}

		moved := proto.CloneOf(s)
		if moved.Blob, err = j.store.Blobs.Put(ctx, pages.SlotOf(j.partition), stored, ""); err != nil {
			return err
		}

		moved.InBucket = true
		j.staged = append(j.staged, moved)
	}
	return nil
}

// prune deletes the series whose samples have all expired, at most once a day.
func (j *job) prune(ctx context.Context, class *database.Class) error {
	kept := max(class.KeptFrom(0), inClusterFor)
	if j.metric.LastHour == 0 {
		kept = inClusterFor
	}

	req := &state.Prune{Partition: j.partition, BeforeHour: machine.HourOf(machine.Floor(j.now-kept, machine.Day))}
	for more := j.metric.FirstHour < req.BeforeHour; more; more = len(req.After) > 0 {
		done, err := store.Do[state.Pruned](ctx, j.store, machine.OpPrune, req)
		if err != nil {
			return err
		}
		req.After = done.Next
	}
	return nil
}
