package metrics

import (
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// rowSlot returns the slot that a row belongs to.
func rowSlot(key, _ []byte) (slot uint16, ok bool) {
	switch {
	case len(key) <= pages.IDSize:
		return 0, false
	case blobs.Owns(key):
		return blobs.RowSlot(key), true
	case key[0] == entries.Prefix:
		return pages.SlotOf(key[len(key)-pages.IDSize:]), true
	}
	return pages.SlotOf(key[1:]), true
}

// load validates the key of an imported row and stores the row.
func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	switch rest := len(key) - 1 - pages.IDSize; {
	case rest < 0:
		return message.ErrUnknownKey
	case blobs.Owns(key):
		return blobs.Load(tx, key, value)
	case pages.Owns(key):
		return pages.Load(tx, key, value)
	case key[0] == metrics.Prefix && rest == 0:
		return loadMetric(tx, key, value)
	case key[0] == groups.Prefix && rest == 0:
		return groups.Load(tx, key, value)
	case key[0] == entries.Prefix && rest == DatabaseIDSize:
		return entries.Load(tx, key, value)
	case key[0] == series.Prefix && rest == generationSize+idSize:
		return series.Load(tx, key, value)
	case key[0] == segments.Prefix && rest == generationSize+levelSize+timeSize+blobs.IDSize:
		return segments.Load(tx, key, value)
	}

	return message.ErrUnknownKey
}

func loadMetric(tx *fsm.Tx, key, value []byte) error {
	m, err := metrics.Decode(value)
	if err != nil {
		return err
	}
	if len(m.Database) != DatabaseIDSize || len(m.Active) != activeHours || len(m.Rolled) != NumLevels || len(m.Expired) != NumLevels {
		return message.ErrUnknownKey
	}

	m.Epoch = newEpoch(tx, m) // invalidate the nodes' caches, which may contain series that were declared after the backup
	metrics.PutNoCopy(tx, string(key[1:]), m)
	return nil
}

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	blobSizes := make(map[string]int64)
	err := segments.Walk(v, func(key string, s *state.Segment) error {
		blobSizes[string(s.Blob)] = int64(s.Bytes)
		if s.Level >= NumLevels || key != segmentKey(key[:pages.IDSize+generationSize], s) {
			return errors.New("a segment does not match its key")
		}
		return nil
	})
	return errors.Join(err, blobs.Check(v, blobSizes), checkMetrics(v), checkStoredBytes(v))
}

// checkMetrics verifies that each metric has an index entry, that no open page was trimmed, and that OpenedAt, which starts
// the compaction timer, is set exactly when the metric has open pages.
func checkMetrics(v *fsm.View) error {
	return metrics.Walk(v, func(partition string, m *state.Metric) error {
		head, headErr := pages.Head(v, []byte(partition))
		e, entryErr := entries.GetNoCopy(v, entryKey(m, []byte(partition)))
		switch {
		case headErr != nil || entryErr != nil:
			return errors.Join(headErr, entryErr)
		case e == nil:
			return errors.New("a metric has no entry in its database")
		case m.Folded < head.GetFirst() || m.Folded > head.GetNext():
			return fmt.Errorf("a metric is compacted up to page %d, but has the pages from %d to %d", m.Folded, head.GetFirst(), head.GetNext())
		case (m.Folded < head.GetNext()) != (m.OpenedAt != 0):
			return errors.New("a metric does not know whether it has open pages")
		case m.Rolled[1] > m.Closed:
			return errors.New("a metric takes samples for times that are rolled up")
		}

		return nil
	})
}
