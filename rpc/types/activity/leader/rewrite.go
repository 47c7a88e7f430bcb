package leader

import (
	"context"
	"errors"
	"maps"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// filesPerChange is the maximum number of files that one command drops. It bounds the command's size and execution time.
const filesPerChange = 256

// rewrite brings the partition's files up to date: it flushes all events received so far, removes erased and expired events, and
// marks pending flush requests as done. If merges is true, it also merges small files.
func (j *job) rewrite(ctx context.Context, merges bool) error {
	start, err := j.list(ctx)
	if err != nil {
		return err
	}

	// Drop expired files first, because that needs no free space.
	cutoff := j.cutoff()
	expired := slices.DeleteFunc(slices.Clone(start.Files), func(f *state.File) bool { return f.MaxTime >= cutoff })
	for files := range slices.Chunk(expired, filesPerChange) {
		if err := j.replace(ctx, "rewrite", nil, &state.Replace{Drop: blobsOf(files)}); err != nil {
			return err
		}
	}

	// Files that are flushed from here on already reflect the erasures.
	for j.row.Sealed < start.End {
		if err := j.flushOnce(ctx); err != nil {
			return err
		}
	}

	tombstones, err := j.store.Tombstones(ctx, j.project, j.partition)
	if err != nil {
		return err
	}

	r := &rewriter{j, tombstones, cutoff, start.Partition.Applied < start.Partition.Marked}
	var damage error
	for _, files := range mergeGroups(slices.DeleteFunc(start.Files, func(f *state.File) bool { return f.MaxTime < cutoff }), merges) {
		switch err := j.withFileSem(ctx, func() error { return r.rewriteFiles(ctx, files) }); {
		case errors.Is(err, blobs.ErrDamaged): // erased users must still be removed from the other files
			damage = err
		case err != nil:
			return err
		}

		if err := j.flushIfFull(ctx); err != nil {
			return err
		}
	}

	if damage != nil {
		return damage
	}
	return j.replace(ctx, "rewrite", nil, &state.Replace{Applied: start.Partition.Marked, FlushesDone: start.Partition.FlushesWanted, Merged: merges})
}

// flushIfFull flushes during a long rewrite, so that the partition does not fill up and reject events.
func (j *job) flushIfFull(ctx context.Context) error {
	for {
		status, err := j.store.Status(ctx, j.partition)
		if err != nil || status.Partition.OpenWeight < 2*machine.FlushWeight {
			return err
		}
		if err := j.flushOnce(ctx); err != nil {
			return err
		}
	}
}

func blobsOf(files []*state.File) (ids [][]byte) {
	for _, f := range files {
		ids = append(ids, f.Blob)
	}
	return ids
}

// mergeGroups splits files into groups that can each be merged into one file: small files of the same day, or of the same month for
// files that span several days. If merges is false, each file is a group of its own.
func mergeGroups(files []*state.File, merges bool) (lists [][]*state.File) {
	if !merges {
		return slices.Collect(slices.Chunk(files, 1))
	}

	periods := make(map[int64][]*state.File)
	for _, f := range files {
		period := f.MinDeviceTime / day
		if period != f.MaxDeviceTime/day {
			period = -monthOf(f.MinDeviceTime)
		}
		periods[period] = append(periods[period], f)
	}

	for _, period := range slices.Sorted(maps.Keys(periods)) {
		var small []*state.File
		size := uint32(0)
		for _, f := range periods[period] {
			if f.RawBytes > machine.FlushWeight/2 {
				lists = append(lists, []*state.File{f})
				continue
			}

			if size+f.RawBytes > machine.FlushWeight || len(small) == filesPerChange {
				lists = append(lists, small)
				small = nil
				size = 0
			}

			small = append(small, f)
			size += f.RawBytes
		}

		if len(small) > 0 {
			lists = append(lists, small)
		}
	}

	return lists
}

// rewriter holds the state that one rewrite applies to all files.
type rewriter struct {
	*job
	tombstones      *store.Tombstones
	retentionCutoff int64
	hasDeletions    bool
}

// rewriteFiles replaces files with a single file, or with none if no events remain. It does nothing if there is only one file
// and that file would not change.
func (r *rewriter) rewriteFiles(ctx context.Context, files []*state.File) error {
	if len(files) == 1 {
		if isStale, err := r.isStale(ctx, files[0]); !isStale || err != nil {
			return err
		}
	}
	var events []*event.Event
	for _, f := range files {
		table, err := r.store.Read(ctx, f, event.All, nil)
		if err != nil {
			return err
		}

		for e := range table.All() {
			if e.Time >= r.retentionCutoff && r.tombstones.Apply(e) != machine.Erased {
				events = append(events, new(*e))
			}
		}
	}

	var lists [][]*event.Event
	if len(events) > 0 {
		lists = append(lists, events)
	}
	return r.replace(ctx, "rewrite", lists, &state.Replace{Drop: blobsOf(files)})
}

// isStale reports whether a file needs rewriting. It must read the ids instead of using the Bloom filters, because tombstones hold
// only hashes.
func (r *rewriter) isStale(ctx context.Context, f *state.File) (bool, error) {
	if hasExpired := f.MinTime < r.retentionCutoff; hasExpired || !r.hasDeletions {
		return hasExpired, nil
	}

	table, err := r.store.Read(ctx, f, event.TombstoneColumns, nil)
	if err != nil {
		return false, err
	}

	for e := range table.All() {
		if r.tombstones.Apply(e) != machine.Kept {
			return true, nil
		}
	}
	return false, nil
}
