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
	// segmentsPerChange bounds the size and apply time of a Raft command.
	segmentsPerChange = 256
	// coldAgeMillis is the age at which segments move to the bucket and metrics without samples are deleted.
	coldAgeMillis = 2 * machine.Day
)

// maintain compacts all open pages, downsamples, applies retention and moves old segments to the bucket.
func (j *job) maintain(ctx context.Context, class *database.Class) error {
	// First close the old time range to writes, so that no sample can arrive for a range that has already been downsampled.
	closed := machine.Floor(j.now-machine.ClosedAfter, machine.BlockDuration(1))
	if closed > max(j.metric.Closed, int64(j.metric.FirstHour)*machine.Hour) {
		if err := j.change(ctx, &state.Change{Closed: closed}, nil); err != nil {
			return err
		}
	}

	// Expiry must still run and free space if a full disk, a corrupt segment or a failing bucket makes the other steps fail.
	firstErr := j.compactAll(ctx)
	for level := 1; level < machine.NumLevels && firstErr == nil; level++ {
		firstErr = j.rollUp(ctx, level)
	}

	for level := range machine.NumLevels {
		firstErr = cmp.Or(firstErr, j.expireAndMove(ctx, class, level))
	}

	if err := j.change(ctx, &state.Change{Tidied: true}, firstErr); err != nil {
		return err
	}
	return j.prune(ctx, class)
}

// segments lists the metric's segments at a level that overlap the time range [from, to].
func (j *job) segments(ctx context.Context, level int, from, to int64) ([]*state.Segment, error) {
	listed, err := j.checkVersion(j.store.Segments(ctx, &state.List{Partition: j.partition, Level: uint32(level), From: from, To: to}))
	return listed.GetSegments(), err
}

// drop deletes segments in batches. expired is true if retention is the reason, in which case the shard also records that the level
// no longer covers their time range.
func (j *job) drop(ctx context.Context, list []*state.Segment, expired bool) error {
	for batch := range slices.Chunk(list, segmentsPerChange) {
		if err := j.change(ctx, &state.Change{Drop: batch, Expires: expired}, nil); err != nil {
			return err
		}
	}
	return nil
}

// advanceWatermark returns a change that marks a level as downsampled up to, but excluding, the time until.
func advanceWatermark(level int, until int64) *state.Change {
	req := &state.Change{Rolled: make([]int64, machine.NumLevels)}
	req.Rolled[level] = until
	return req
}

// rollUp downsamples every closed block at this level. A block is a fixed time span (machine.BlockDuration), and is closed once its
// source data can no longer change.
func (j *job) rollUp(ctx context.Context, level int) error {
	block := machine.BlockDuration(level)
	immutableUntil := j.metric.Closed
	if level > 1 {
		immutableUntil = j.metric.Rolled[level-1]
	}

	if immutableUntil = machine.Floor(immutableUntil, block); j.metric.Rolled[level] >= immutableUntil {
		return nil
	}

	// Segments past the watermark are left over from an interrupted rollup. Drop them before redoing that block.
	unfinished, err := j.segments(ctx, level, j.metric.Rolled[level], math.MaxInt64)
	if err == nil {
		err = j.drop(ctx, unfinished, false)
	}

	for err == nil && j.metric.Rolled[level] < immutableUntil {
		err = j.rollUpNext(ctx, level, immutableUntil)
	}
	return err
}

// rollUpNext downsamples the next non-empty block before immutableUntil, and advances the level's watermark past that block.
func (j *job) rollUpNext(ctx context.Context, level int, immutableUntil int64) error {
	rolled, block := j.metric.Rolled[level], machine.BlockDuration(level)
	sources, err := j.segments(ctx, level-1, rolled-machine.Lookback, immutableUntil-1)
	if err != nil || len(sources) == 0 {
		return j.change(ctx, advanceWatermark(level, immutableUntil), err)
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

	// To bound memory, split the series ID space into equal ranges and process one range per pass. Segments are sorted by series ID,
	// so each pass reads only some of them.
	passes := uint64(size/machine.CompactionThreshold + 1)
	for pass, width := uint64(0), math.MaxUint64/passes; pass < passes && err == nil; pass++ {
		maxID := (pass+1)*width - 1
		if pass == passes-1 {
			maxID = math.MaxUint64
		}
		err = j.withMemory(ctx, size, func() error { return j.stageRollups(ctx, req, listed, pass*width, maxID) })
	}
	return j.change(ctx, advanceWatermark(level, from+block), err)
}

// stageRollups downsamples the series with an ID in [minID, maxID] for the block in req, and stages the resulting segments.
func (j *job) stageRollups(ctx context.Context, req *state.List, listed *state.Listed, minID, maxID uint64) error {
	reading, err := j.store.ReadCompacted(ctx, req, listed, minID, maxID)
	if err != nil {
		return err
	}

	var b sample.Builder
	pause := j.throttle(ctx)
	for _, id := range reading.IDs() {
		pause()
		for column := range sample.NumColumns {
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

		// Commit a full batch early. Queries ignore these segments until the watermark moves past the block.
		if err := j.change(ctx, &state.Change{}, nil); err != nil {
			return err
		}
	}

	b.Finish()
	return j.stage(ctx, &b, int(req.Level))
}

// expireAndMove drops the segments of a level whose retention has ended, and moves the remaining cold ones to the bucket.
func (j *job) expireAndMove(ctx context.Context, class *database.Class, level int) error {
	until := j.now - class.Retention[level]
	if j.store.Blobs.HasBucket() {
		until = max(until, j.now-coldAgeMillis)
	}

	old, err := j.segments(ctx, level, 0, until)
	if err != nil {
		return err
	}

	// A segment past its level's retention is dropped only once it has been downsampled, or once it is also past the retention of all
	// coarser levels.
	var expired, toMove []*state.Segment
	for _, s := range old {
		isRolledUp := level+1 < machine.NumLevels && s.MaxTime+machine.Lookback < j.metric.Rolled[level+1]
		switch age := j.now - s.MaxTime; {
		case age > class.MaxRetentionFrom(level), age > class.Retention[level] && isRolledUp:
			expired = append(expired, s)
		case age > coldAgeMillis && !s.InBucket && j.store.Blobs.HasBucket():
			toMove = append(toMove, s)
		}
	}

	if err := j.drop(ctx, expired, true); err != nil {
		return err
	}

	for batch := range slices.Chunk(toMove, segmentsPerChange/4) {
		if err := j.change(ctx, &state.Change{Drop: batch}, j.stageInBucket(ctx, batch)); err != nil {
			return err
		}
	}
	return nil
}

// stageInBucket copies segments to the bucket, and stages rows that point to the copies.
func (j *job) stageInBucket(ctx context.Context, list []*state.Segment) error {
	for _, s := range list {
		compressed, err := j.store.ReadSegmentBytes(ctx, s)
		if err != nil {
			return err
		}

		moved := proto.CloneOf(s)
		if moved.Blob, err = j.store.Blobs.Put(ctx, pages.SlotOf(j.partition), compressed, ""); err != nil {
			return err
		}

		moved.InBucket = true
		j.staged = append(j.staged, moved)
	}
	return nil
}

// prune deletes the series whose samples have all expired, at most once a day.
func (j *job) prune(ctx context.Context, class *database.Class) error {
	retention := max(class.MaxRetentionFrom(0), coldAgeMillis)
	if j.metric.LastHour == 0 {
		retention = coldAgeMillis
	}

	req := &state.Prune{Partition: j.partition, BeforeHour: machine.HourOf(machine.Floor(j.now-retention, machine.Day))}
	for more := j.metric.FirstHour < req.BeforeHour; more; more = len(req.After) > 0 {
		resp, err := store.Do[state.Pruned](ctx, j.store, machine.OpPrune, req)
		if err != nil {
			return err
		}
		req.After = resp.Next
	}
	return nil
}
