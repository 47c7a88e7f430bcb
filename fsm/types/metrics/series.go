package metrics

import (
	"bytes"
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// activeHours is the window, including the current hour, in which a series must have been declared to count as active.
const activeHours = 3

// newEpoch returns an epoch greater than that of any earlier incarnation of the metric. Nodes cache the series that they have
// declared, and a new epoch invalidates those caches. m may be nil.
func newEpoch(tx *fsm.Tx, m *state.Metric) uint64 { return max(m.GetEpoch()+1, uint64(tx.Now())) }

// epochOf returns the epoch that appends must carry. It includes the number of recoveries from quorum loss, because a recovery
// may lose declared series.
func epochOf(tx *fsm.Tx, m *state.Metric) uint64 { return m.Epoch + tx.Recoveries()<<48 }

// create returns the row for a new metric and adds the metric to its database's index. The caller stores the row.
func create(tx *fsm.Tx, req *state.Declare) *state.Metric {
	m := &state.Metric{
		Database: req.Database, Epoch: newEpoch(tx, nil), TidiedAt: int64(tx.Now()), StoredBytes: initialStoredBytes(tx),
		Active: make([]uint32, activeHours), Rolled: make([]int64, NumLevels), Expired: make([]int64, NumLevels),
	}

	entries.PutNoCopy(tx, entryKey(m, req.Partition), &state.Entry{Name: req.Entry.GetName()})
	wakeLeader(tx, req.Partition)
	return m
}

// declare registers series and metadata ahead of their samples, creating the metric if necessary. It rejects a series whose ID
// collides with different labels (Taken), or that would exceed the cardinality limit (Refused).
func declare(tx *fsm.Tx, req *state.Declare) (*state.Declared, error) {
	m, err := metrics.GetNoCopy(tx, string(req.Partition))
	if err != nil {
		return nil, err
	}
	if req.OnlyIfUsed && m.GetLastHour() == 0 {
		return nil, fsm.Errorf(fsm.NotFound, "the metric has no series")
	}
	if m == nil {
		m = create(tx, req)
	}
	if !bytes.Equal(m.Database, req.Database) {
		return nil, fsm.Errorf(fsm.Invalid, "another metric has the same hash: choose another name")
	}

	if err := updateMetadata(tx, entryKey(m, req.Partition), req.Entry); err != nil {
		return nil, err
	}

	rotateActive(m, HourOf(int64(tx.Now())))
	resp, scope := &state.Declared{Epoch: epochOf(tx, m)}, generationPrefix(req.Partition, m.Generation)
	for _, wanted := range req.Series {
		old, err := series.GetNoCopy(tx, seriesKey(scope, wanted.Id))
		switch {
		case err != nil:
			return nil, err
		case old != nil && !bytes.Equal(old.Labels, wanted.Labels):
			resp.Taken = append(resp.Taken, wanted.Id)
		case !isActive(m, old) && ActiveSeries(m, m.ActiveHour)+cardinalityWeight(wanted) > req.MaxSeries:
			resp.Refused = append(resp.Refused, wanted.Id)
		default:
			series.PutNoCopy(tx, seriesKey(scope, wanted.Id), renew(m, old, wanted))
		}
	}

	metrics.PutNoCopy(tx, string(req.Partition), m)
	return resp, nil
}

// updateMetadata stores a metric's metadata. An override takes precedence over the metadata that clients send with samples, which is
// kept in Entry.Sent while the override exists. An empty override removes the previous override.
func updateMetadata(tx *fsm.Tx, key string, wanted *state.Entry) error {
	if wanted.GetMetadata() == nil {
		return nil
	}

	e, err := entries.GetNoCopy(tx, key)
	if err != nil {
		return err
	}
	if !e.Overridden {
		e.Sent = e.Metadata
	}

	if given := wanted.Metadata; wanted.Overridden {
		e.Metadata, e.Overridden = given, given.SizeVT() > 0
	} else { // a client may send only some fields
		e.Sent = &state.Metadata{
			Type: cmp.Or(given.Type, e.Sent.GetType(), "unknown"), Help: cmp.Or(given.Help, e.Sent.GetHelp()), Unit: cmp.Or(given.Unit, e.Sent.GetUnit()),
		}
	}

	if !e.Overridden {
		e.Metadata = e.Sent
		e.Sent = nil
	}

	entries.PutNoCopy(tx, key, e)
	return nil
}

// rotateActive shifts m.Active, the number of active series per hour, so that its first element belongs to hour.
func rotateActive(m *state.Metric, hour int32) {
	for range min(hour-m.ActiveHour, activeHours) {
		copy(m.Active[1:], m.Active)
		m.Active[0] = 0
	}
	m.ActiveHour = max(m.ActiveHour, hour)
}

// ActiveSeries returns the weighted number of series that count against the metric's cardinality limit in the given hour.
func ActiveSeries(m *state.Metric, hour int32) (n uint32) {
	for i, count := range m.Active {
		if hour-m.ActiveHour+int32(i) < activeHours {
			n += count
		}
	}
	return n
}

// cardinalityWeight returns how much a series counts against the cardinality limit: its label size in KiB, rounded up.
func cardinalityWeight(s *state.Series) uint32 { return uint32(max(len(s.Labels)+1023, 1024) / 1024) }

func isActive(m *state.Metric, s *state.Series) bool {
	return s != nil && m.ActiveHour-s.DeclaredHour < activeHours
}

// renew marks a series as active in the current hour, extends its time range, and returns the updated row. old is nil for a new
// series.
func renew(m *state.Metric, old, wanted *state.Series) *state.Series {
	if isActive(m, old) {
		// Remove the series from the hour in which it was last counted. If shard time was set back, that hour may be in the future
		// and its count may be missing, so clamp both the index and the subtraction.
		i := max(m.ActiveHour-old.DeclaredHour, 0)
		m.Active[i] -= min(m.Active[i], cardinalityWeight(old))
	}

	m.Active[0] += cardinalityWeight(wanted)
	if old == nil {
		addStoredBytes(m, seriesBytes(wanted))
	}
	if old == nil || wanted.FirstHour < old.FirstHour || wanted.LastHour > old.LastHour {
		m.SeriesVersion++
	}

	s := cmp.Or(old, wanted)
	s.FirstHour = min(s.FirstHour, wanted.FirstHour)
	s.LastHour = max(s.LastHour, wanted.LastHour)
	s.DeclaredHour = m.ActiveHour

	if m.LastHour == 0 {
		m.FirstHour = s.FirstHour
	}

	m.FirstHour = min(m.FirstHour, s.FirstHour)
	m.LastHour = max(m.LastHour, s.LastHour)
	return s
}

// pruneBatchSize limits the series that one command scans, so that the command does not stall the shard.
const pruneBatchSize = 1024

// prune deletes one batch of the series whose last sample is before req.BeforeHour. After the last batch, it removes the metric
// itself if the metric is idle and empty.
func prune(tx *fsm.Tx, req *state.Prune) (*state.Pruned, error) {
	resp := &state.Pruned{}
	m, err := metrics.GetNoCopy(tx, string(req.Partition))
	if err != nil || m == nil {
		return resp, err
	}

	var expiredKeys []string
	var freed int64
	seen := 0
	err = series.EachIn(tx, generationPrefix(req.Partition, m.Generation), string(req.After), func(key string, s *state.Series) bool {
		if s.LastHour < req.BeforeHour {
			expiredKeys = append(expiredKeys, key)
			freed += seriesBytes(s)
		}

		if seen++; seen == pruneBatchSize {
			resp.Next = []byte(key)
		}
		return resp.Next == nil
	})
	if err != nil {
		return nil, err
	}

	for _, key := range expiredKeys {
		series.Delete(tx, key)
	}

	addStoredBytes(m, -freed)
	m.SeriesVersion += uint64(len(expiredKeys))
	if resp.Next == nil {
		m.FirstHour = min(max(m.FirstHour, req.BeforeHour), m.LastHour)
	}

	metrics.PutNoCopy(tx, string(req.Partition), m)
	if resp.Next != nil || max(m.LastHour, m.ActiveHour) >= req.BeforeHour {
		return resp, nil
	}
	return resp, removeIfEmpty(tx, req.Partition, m)
}

// removeIfEmpty deletes a metric that has no series, segments or pages, and no metadata override.
func removeIfEmpty(tx *fsm.Tx, partition []byte, m *state.Metric) error {
	e, entryErr := entries.GetNoCopy(tx, entryKey(m, partition))
	head, headErr := pages.Head(tx, partition)
	anySeries, seriesErr := series.FirstKeys(tx, string(partition), 1)
	anySegment, segmentsErr := segments.FirstKeys(tx, string(partition), 1)
	if err := cmp.Or(entryErr, headErr, seriesErr, segmentsErr); err != nil {
		return err
	}

	hasRows := len(anySeries) > 0 || len(anySegment) > 0 || head.GetFirst() != head.GetNext()
	if hasRows || e.GetOverridden() || m.Swept != m.Generation {
		return nil
	}

	entries.Delete(tx, entryKey(m, partition))
	metrics.Delete(tx, string(partition))
	_, err := pages.Remove(tx, partition)
	return err
}
