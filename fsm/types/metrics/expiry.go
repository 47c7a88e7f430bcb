package metrics

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// compactedPageTTL is how long compacted pages stay readable for running queries, in milliseconds.
const compactedPageTTL = 5 * Minute

// trimPrefix is the prefix of the expiry index keys that schedule trim. It is followed by the partition and the number of the
// first page to keep. No row has such a key.
const trimPrefix = 'x'

// scheduleTrim schedules the deletion of the metric's compacted pages after compactedPageTTL.
func scheduleTrim(tx *fsm.Tx, partition []byte, m *state.Metric) {
	tx.ExpireAt(binary.BigEndian.AppendUint64(append([]byte{trimPrefix}, partition...), m.Folded), tx.Now()+compactedPageTTL)
}

func metricKey(partition []byte) []byte { return append([]byte{metrics.Prefix}, partition...) }

// sweeps reports whether key is a valid key in this data type's expiry index.
func sweeps(key []byte) bool {
	switch len(key) - 1 - pages.IDSize {
	case 0:
		return key[0] == metrics.Prefix || key[0] == groups.Prefix
	case 8:
		return key[0] == trimPrefix
	}
	return blobs.Sweeps(key)
}

// sweep handles a key of the expiry index whose deadline has passed.
func sweep(tx *fsm.Tx, key []byte) error {
	switch {
	case !sweeps(key):
		return message.ErrUnknownKey
	case key[0] == groups.Prefix:
		return groups.Sweep(tx, key)
	case key[0] == metrics.Prefix:
		return sweepDeleted(tx, key[1:])
	case key[0] == trimPrefix:
		return trim(tx, key)
	}
	return blobs.Sweep(tx, key)
}

// trim deletes the compacted pages below the page number in key, and reschedules itself if some remain.
func trim(tx *fsm.Tx, key []byte) error {
	partition, below := key[1:1+pages.IDSize], binary.BigEndian.Uint64(key[1+pages.IDSize:])
	m, err := metrics.GetNoCopy(tx, string(partition))
	if err != nil || m == nil {
		return err
	}

	done, err := pages.Trim(tx, partition, min(below, m.Folded)) // below can exceed m.Folded if the metric was removed and recreated
	if !done {
		tx.ExpireAt(key, tx.Now())
	}
	if err != nil || !done || m.LastHour != 0 {
		return err
	}
	return removeIfEmpty(tx, partition, m)
}

// deleteBatchSize limits the rows per table that one sweep deletes, so that the sweep does not stall the shard.
const deleteBatchSize = 256

// sweepDeleted deletes one batch of rows from the oldest deleted generation of a metric, and reschedules itself.
func sweepDeleted(tx *fsm.Tx, partition []byte) error {
	m, err := metrics.GetNoCopy(tx, string(partition))
	if err != nil || m.GetSwept() >= m.GetGeneration() {
		return err
	}

	scope := generationPrefix(partition, m.Swept)
	noSeries, seriesErr := series.DeleteFirst(tx, scope, deleteBatchSize)

	var oldSegments []*state.Segment
	segmentsErr := segments.EachIn(tx, scope, "", func(_ string, s *state.Segment) bool {
		oldSegments = append(oldSegments, s)
		return len(oldSegments) < deleteBatchSize
	})
	if err := cmp.Or(seriesErr, segmentsErr); err != nil {
		return err
	}

	for _, s := range oldSegments {
		segments.Delete(tx, segmentKey(scope, s))
		if err := blobs.Drop(tx, s.Blob); err != nil {
			return err
		}
	}

	if noSeries && len(oldSegments) < deleteBatchSize {
		m.Swept++
		metrics.PutNoCopy(tx, string(partition), m)
	}

	tx.ExpireAt(metricKey(partition), tx.Now())
	return nil
}

// rewind handles a reset of shard time. Sample timestamps are unchanged. The metric is reopened for samples at the new time, and
// the leader later replaces the rollups that it computed too early.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	if blobs.Owns(key) {
		return blobs.Rewind(tx, key, r)
	}

	groupErr := groups.Rewind(tx, key, func(g *state.Group) {
		fsm.RewindTimes(r.Past, &g.Tick)
		fsm.RewindTimes(r.Deadline, &g.Until)
	})

	return cmp.Or(groupErr, metrics.Rewind(tx, key, func(m *state.Metric) {
		fsm.RewindTimes(r.Past, &m.OpenedAt, &m.TidiedAt)
		m.Version++
		m.ActiveHour = min(m.ActiveHour, HourOf(int64(r.To)))

		m.Closed = min(m.Closed, max(int64(r.To)-ClosedAfter, 0))
		for level := range NumLevels {
			m.Rolled[level] = min(m.Rolled[level], Floor(m.Closed, BlockDuration(level)))
			m.Expired[level] = min(m.Expired[level], int64(r.To))
		}
	}))
}
