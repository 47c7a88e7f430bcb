package metrics

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// appendPage appends a page of samples to a metric. It wakes the leader job for the first open page, which starts the compaction
// timer, and again when the open pages reach CompactionThreshold.
func appendPage(tx *fsm.Tx, req *state.Append) (*state.Empty, error) {
	m, err := metrics.GetNoCopy(tx, string(req.Partition))
	switch {
	case err != nil:
		return nil, err
	case m == nil || req.Epoch != epochOf(tx, m):
		return nil, fsm.Errorf(fsm.Stale, "the series must be declared again")
	case req.MinTime < m.Closed:
		return nil, fsm.Errorf(fsm.Conflict, "the samples are older than the rollups: compare the clocks of the nodes")
	case m.OpenWeight >= MaxWeight:
		return nil, fsm.Errorf(fsm.Exhausted, "too many samples of a metric are waiting for compaction")
	}

	if err := pages.Append(tx, req.Partition, req.Page); err != nil {
		return nil, err
	}

	oldWeight := m.OpenWeight
	m.OpenWeight += CompactionCost(req.Page)
	isFirst := m.OpenedAt == 0
	crossesThreshold := oldWeight < CompactionThreshold && m.OpenWeight >= CompactionThreshold

	if isFirst {
		m.OpenedAt = int64(tx.Now())
	}
	if isFirst || crossesThreshold {
		wakeLeader(tx, req.Partition)
	}

	metrics.PutNoCopy(tx, string(req.Partition), m)
	return &state.Empty{}, nil
}

// change commits the result of compaction, downsampling or expiry by adding and dropping segments. It is the only command that
// adds segments. The version check ensures that the sender has seen all earlier changes, so a
// deposed leader can neither compact pages twice nor resurrect deleted data.
func change(tx *fsm.Tx, req *state.Change) (*state.Changed, error) {
	m, err := metrics.GetNoCopy(tx, string(req.Partition))
	if err != nil {
		return nil, err
	}

	isCurrent := m != nil && m.Version == req.Version && m.Epoch == req.Epoch && !req.Abandons
	accepted, err := blobs.KeepOrDiscard(tx, req.Add, isCurrent)
	if err != nil {
		return nil, err
	}
	if !accepted {
		return &state.Changed{}, nil
	}

	if err := replaceSegments(tx, m, req); err != nil {
		return nil, err
	}
	if err := markCompacted(tx, m, req); err != nil {
		return nil, err
	}

	m.Version++
	m.Closed = max(m.Closed, req.Closed)
	for level := range min(len(req.Rolled), NumLevels) {
		m.Rolled[level] = max(m.Rolled[level], req.Rolled[level])
	}

	if req.Tidied {
		m.TidiedAt = int64(tx.Now())
	}

	metrics.PutNoCopy(tx, string(req.Partition), m)
	return &state.Changed{Metric: m}, nil
}

// replaceSegments adds the segments in req.Add, deletes those in req.Drop, and updates the metric's stored bytes.
func replaceSegments(tx *fsm.Tx, m *state.Metric, req *state.Change) error {
	scope := generationPrefix(req.Partition, m.Generation)
	for _, s := range req.Add {
		segments.PutNoCopy(tx, segmentKey(scope, s), s)
		addStoredBytes(m, int64(s.Bytes))
		if s.Level == 0 {
			m.Longest = max(m.Longest, s.MaxTime-s.MinTime)
		}
	}

	for _, s := range req.Drop {
		stored, err := segments.GetNoCopy(tx, segmentKey(scope, s))
		if err != nil {
			return err
		}

		addStoredBytes(m, -int64(stored.GetBytes()))
		segments.Delete(tx, segmentKey(scope, s))
		if err := blobs.Drop(tx, s.Blob); err != nil {
			return err
		}
		if req.Expires {
			recordExpiry(m, s)
		}
	}

	return nil
}

// recordExpiry records that the expired segment s leaves its time range without data at its resolution level. If that range has not
// been downsampled yet, it is missing from the coarser levels too.
func recordExpiry(m *state.Metric, s *state.Segment) {
	end := int(s.Level) + 1
	if end < NumLevels && s.MaxTime >= m.Rolled[end] {
		end = NumLevels
	}

	for level := int(s.Level); level < end; level++ {
		m.Expired[level] = max(m.Expired[level], s.MaxTime)
	}
}

// markCompacted advances m.Folded, the number of the first open page, and schedules the compacted pages for deletion.
func markCompacted(tx *fsm.Tx, m *state.Metric, req *state.Change) error {
	head, err := pages.Head(tx, req.Partition)
	if err != nil || req.Folded <= m.Folded {
		return err
	}

	m.Folded = min(req.Folded, head.GetNext())
	if inject.On(inject.CompactUnread) {
		m.Folded = min(m.Folded+1, head.GetNext())
	}

	m.OpenWeight, m.OpenedAt = max(m.OpenWeight-req.FoldedWeight, 0), int64(tx.Now())
	if m.Folded >= head.GetNext() {
		m.OpenWeight = 0
		m.OpenedAt = 0
	}

	scheduleTrim(tx, req.Partition, m)
	return nil
}

// deleteMetric deletes a metric's data by starting a new generation. sweepDeleted removes the old generation's rows later.
func deleteMetric(tx *fsm.Tx, req *state.Ref) (*state.Empty, error) {
	m, err := metrics.GetNoCopy(tx, string(req.Partition))
	if err != nil {
		return nil, err
	}
	if m == nil {
		return nil, fsm.Errorf(fsm.NotFound, "the database has no such metric")
	}

	head, err := pages.Head(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	e, err := entries.GetNoCopy(tx, entryKey(m, req.Partition))
	if err != nil {
		return nil, err
	}

	entries.PutNoCopy(tx, entryKey(m, req.Partition), &state.Entry{Name: e.GetName()})
	m = &state.Metric{
		Database: m.Database, Epoch: newEpoch(tx, m), Generation: m.Generation + 1, Swept: m.Swept, Folded: head.GetNext(), TidiedAt: int64(tx.Now()),
		Active: make([]uint32, activeHours), Rolled: make([]int64, NumLevels), Expired: make([]int64, NumLevels), StoredBytes: initialStoredBytes(tx),
	}

	metrics.PutNoCopy(tx, string(req.Partition), m)
	scheduleTrim(tx, req.Partition, m)
	tx.ExpireAt(metricKey(req.Partition), tx.Now())
	return &state.Empty{}, nil
}
