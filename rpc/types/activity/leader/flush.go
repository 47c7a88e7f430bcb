package leader

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

const day = 24 * store.Hour

var errVersionConflict = errors.New("another leader has changed the files of the partition")

// job is a series of changes to one partition's files. Each change is conditional on the partition version that the previous one
// produced.
type job struct {
	*term
	project   *project.Project
	partition []byte
	// staleSettings means that the project's settings may be outdated.
	staleSettings bool
	// row is the partition's metadata row after the job's last change. It is nil until list is first called.
	row *state.Partition
}

// throttle returns a function to call between the steps of a long task. Unless the partition's work is urgent, the function pauses while
// foreground calls are slow.
func (j *job) throttle(ctx context.Context) (pause func()) {
	if j.row.OpenWeight > machine.FlushWeight*3/2 || j.row.FlushesDone < j.row.FlushesWanted {
		return func() {}
	}

	pauseUntil := j.pacer.Start()
	return func() { pauseUntil(ctx.Done()) } // on cancellation, the next store call fails
}

// list returns the partition's metadata row and its files. It fails if another leader has changed them during the job.
func (j *job) list(ctx context.Context) (*state.Listed, error) {
	listed, err := j.store.List(ctx, j.partition)
	if err != nil {
		return nil, err
	}
	if j.row != nil && j.row.Version != listed.Partition.Version {
		return nil, errVersionConflict
	}

	j.row = listed.Partition
	return listed, nil
}

// withFileSem calls f while holding the node's fileSem, so that the node needs memory for only one file at a time.
func (j *job) withFileSem(ctx context.Context, f func() error) error {
	select {
	case j.fileSem <- struct{}{}:
		defer func() { <-j.fileSem }()
		return f()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// cutoff returns the time before which events have expired. With stale settings, nothing expires.
func (j *job) cutoff() int64 {
	if j.staleSettings { // the retention may have become longer
		return math.MinInt64
	}
	return j.project.RetentionCutoff(int64(j.replica.Now()))
}

// flushOnce writes the oldest open pages (those not yet in a Parquet file) to files, if there are any.
func (j *job) flushOnce(ctx context.Context) error {
	return j.withFileSem(ctx, func() error {
		listed, err := j.list(ctx)
		if err != nil || listed.Partition.Sealed >= listed.End {
			return err
		}

		tombstones, err := j.store.Tombstones(ctx, j.project, j.partition)
		if err != nil {
			return err
		}

		open, err := j.store.Unflushed(ctx, j.partition, listed, tombstones, machine.FlushWeight, j.throttle(ctx))
		if err != nil {
			return err
		}

		cutoff := j.cutoff()
		events := slices.DeleteFunc(open.Events, func(e *event.Event) bool { return e.Time < cutoff })
		return j.replace(ctx, "seal", splitByPeriod(events), &state.Replace{Sealed: open.End, SealedWeight: open.Weight})
	})
}

// splitByPeriod groups events into files. A file covers an hour, or a month for events whose device time is far from their
// arrival time. If that yields too many files, longer periods are tried, so that wrong clocks and old events cannot cause a flood
// of files.
func splitByPeriod(events []*event.Event) [][]*event.Event {
	const maxFiles = 48
	var periods map[int64][]*event.Event
	for _, length := range []periodLength{{store.Hour, 1}, {day, 1}, {day, 12}, {7 * day, 24}} {
		periods = make(map[int64][]*event.Event)
		for _, e := range events {
			period := length.periodOf(e)
			periods[period] = append(periods[period], e)
		}

		if len(periods) <= maxFiles {
			break
		}
	}
	return slices.Collect(maps.Values(periods))
}

// periodLength is the time span of one file: near, in milliseconds, for events close to their arrival time, and far, in months, for
// the others.
type periodLength struct{ near, far int64 }

// periodOf returns a key for the event's period. Events with the same key belong in the same file.
func (l periodLength) periodOf(e *event.Event) int64 {
	const twentyYears = 20 * 365 * day
	switch age := e.Received - e.DeviceTime; {
	case age < -twentyYears:
		return math.MaxInt64
	case age > twentyYears:
		return math.MinInt64
	case age < -day || age > machine.ClockSkewTolerance:
		return -monthOf(e.DeviceTime) / l.far
	}
	return e.DeviceTime / l.near
}

// monthOf returns the month that contains the Unix millisecond time ms, as the number of months since year 0.
func monthOf(ms int64) int64 {
	year, month, _ := time.UnixMilli(ms).UTC().Date()
	return int64(year)*12 + int64(month-1)
}

// replace writes one or more files for each list of events, and commits them with req. If a write fails, req instead discards
// the files that were already written. kind is the value of the "cause" label in the metric of written bytes.
func (j *job) replace(ctx context.Context, kind string, lists [][]*event.Event, req *state.Replace) error {
	const concurrency = 4
	staged, failure := calls.Map(ctx, concurrency, lists, j.write)
	req.Partition = j.partition
	req.Version = j.row.Version
	req.Abandons = failure != nil

	req.Add = slices.Concat(staged...)
	if failure != nil && len(req.Add) == 0 {
		return failure
	}

	done, err := store.Do[state.Replaced](ctx, j.store, machine.OpReplace, req)
	if err := cmp.Or(failure, err); err != nil {
		return err
	}
	if !done.Accepted {
		return errVersionConflict
	}

	j.row = done.Partition
	for _, f := range req.Add {
		j.written.WithLabelValues(kind).Add(float64(f.Bytes))
	}
	return nil
}

// write sorts events, which must not be empty, and stages them as one file, or as several if they exceed the maximum blob size. On
// error, it also returns the files staged so far.
func (j *job) write(ctx context.Context, events []*event.Event) ([]*state.File, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	pause := j.throttle(ctx)
	sortByDevice(events, pause)
	data, err := j.store.Writer.Events(events, pause)
	if err != nil {
		return nil, err
	}

	// The size depends on how well the events compress, so it is known only after encoding.
	if len(data) > blobs.MaxSize && len(events) > 1 {
		half := len(events) / 2
		first, err := j.write(ctx, events[:half])
		if err != nil {
			return first, err
		}
		second, err := j.write(ctx, events[half:])
		return append(first, second...), err
	}

	f := describe(events)
	f.Bytes = uint32(len(data))
	if f.Blob, err = j.store.Blobs.Put(ctx, pages.SlotOf(j.partition), data, ""); err != nil {
		return nil, err
	}
	return []*state.File{f}, nil
}

// describe returns the metadata row for a file that holds events. The caller sets Blob and Bytes.
func describe(events []*event.Event) *state.File {
	f := &state.File{Events: uint32(len(events)), MinTime: math.MaxInt64, MinDeviceTime: math.MaxInt64}
	for _, e := range events {
		f.RawBytes += uint32(e.Size())
		f.MinTime = min(f.MinTime, e.Time)
		f.MaxTime = max(f.MaxTime, e.Time)
		f.MinDeviceTime = min(f.MinDeviceTime, e.DeviceTime)
		f.MaxDeviceTime = max(f.MaxDeviceTime, e.DeviceTime)
	}
	return f
}

// sortByDevice sorts events by device and time. It sorts the distinct ids first, which avoids most string comparisons.
func sortByDevice(events []*event.Event, pause func()) {
	byDevice := make(map[string][]*event.Event)
	for i, e := range events {
		if byDevice[e.DeviceID()] = append(byDevice[e.DeviceID()], e); i%1024 == 0 {
			pause()
		}
	}

	sorted := events[:0]
	for _, id := range slices.Sorted(maps.Keys(byDevice)) {
		slices.SortFunc(byDevice[id], func(a, b *event.Event) int { return cmp.Compare(a.Time, b.Time) })
		sorted = append(sorted, byDevice[id]...)
	}
}
