package storage

import (
	"bytes"
	"errors"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file implements reads from the parent and the child while a row move is in progress; see split.go for the terms half,
// settled, cursor and mark. Readers take no lock. Instead they read the cursor and the marks from the same snapshot as the
// rows.

// getCopy is like get, but returns a copy of the value that needs no closer.
func getCopy(r reader, full []byte) ([]byte, error) {
	value, closer, err := get(r, full)
	if err != nil {
		return nil, err
	}
	defer closer.Close()
	return bytes.Clone(value), nil
}

// spans returns the key ranges that a reader's snapshot must cover, in ascending order.
func (m *move) spans() []pebble.KeyRange {
	spans := []pebble.KeyRange{m.parent.span(), m.child.span(), {Start: spanStart(groupMoves), End: spanStart(groupMarks + 1)}}
	slices.SortFunc(spans, func(a, b pebble.KeyRange) int { return bytes.Compare(a.Start, b.Start) })
	return spans
}

// marksEnd returns the exclusive upper bound of the move's marks.
func (m *move) marksEnd() []byte { return slices.Concat(spanStart(groupMarks), m.child.end) }

// progress returns the cursor as of snap. moving is false if snap was taken before the split or after the move
// finished.
func (m *move) progress(snap reader) (cursor []byte, moving bool, err error) {
	record, err := getCopy(snap, m.recordKey())
	if errors.Is(err, kv.ErrNotFound) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, err
	}
	return record[moveHeaderBytes:], true, nil
}

// isSettled reports whether key is below the cursor or has a mark.
func (m *move) isSettled(r reader, cursor, key []byte) (bool, error) {
	if bytes.Compare(key, cursor) < 0 {
		return true, nil
	}

	_, err := getCopy(r, m.markKey(key))
	if errors.Is(err, kv.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// divideFor applies DivideFunc to an unsettled row. The parameter half is the parent or the child. The results are the row's
// value in that shard, and whether that shard has the row at all.
func (m *move) divideFor(half *Shard, key, value []byte) ([]byte, bool) {
	stays, inherited, moves := m.divide(m.at, key, value)
	if half.group == m.parent.group {
		return value, stays
	}
	return inherited, moves
}

// get returns the value of key as seen by half, which is either the parent or the child.
func (m *move) get(snap reader, half *Shard, key []byte) ([]byte, error) {
	cursor, moving, err := m.progress(snap)
	if err != nil {
		return nil, err
	}

	settled := true
	if moving {
		if settled, err = m.isSettled(snap, cursor, key); err != nil {
			return nil, err
		}
	}
	if settled {
		return getCopy(snap, slices.Concat(half.prefix, key))
	}

	// An unsettled row is still stored, undivided, under the parent's prefix.
	value, err := getCopy(snap, slices.Concat(m.parent.prefix, key))
	if err != nil {
		return nil, err
	}

	if value, ok := m.divideFor(half, key, value); ok {
		return value, nil
	}
	return nil, kv.ErrNotFound
}

// iter returns an iterator over the rows in [lower, upper) as seen by half.
func (m *move) iter(snap reader, half *Shard, lower, upper []byte) (kv.Iterator, error) {
	cursor, moving, err := m.progress(snap)
	if err != nil {
		return nil, err
	}

	belowCursor := upper != nil && bytes.Compare(upper, cursor) <= 0
	if !moving || belowCursor {
		return half.iter(snap, lower, upper)
	}

	// Both halves have to scan the parent's prefix. The rows there below the cursor all belong to the parent, so the child
	// starts at the cursor.
	isParent := half.group == m.parent.group
	from := lower
	if !isParent && bytes.Compare(from, cursor) < 0 {
		from = cursor
	}

	rows, err := m.scan(snap, cursor, from, upper)
	if err != nil {
		return nil, err
	}

	divided := &dividedIter{scanIter: rows, half: half}
	if isParent {
		return divided, nil
	}

	// The child's settled rows are under its own prefix.
	own, err := half.iter(snap, lower, upper)
	if err != nil {
		return nil, errors.Join(err, divided.Close())
	}
	return &unionIter{iters: [2]kv.Iterator{own, divided}}, nil
}

// scanIter iterates over the keys under the parent's prefix, and tracks whether the current key is settled.
type scanIter struct {
	kv.Iterator
	move    *move
	marks   *pebble.Iterator
	cursor  []byte
	settled bool
}

func (m *move) scan(r reader, cursor, lower, upper []byte) (*scanIter, error) {
	marks, err := r.NewIter(&pebble.IterOptions{LowerBound: m.markKey(lower), UpperBound: m.marksEnd()})
	if err != nil {
		return nil, err
	}

	rows, err := m.parent.iter(r, lower, upper)
	if err != nil {
		return nil, errors.Join(err, marks.Close())
	}

	marks.First()
	return &scanIter{Iterator: rows, move: m, marks: marks, cursor: cursor}, nil
}

func (s *scanIter) Next() bool {
	if !s.Iterator.Next() {
		return false
	}

	key := s.Key()
	if s.marks.Valid() && bytes.Compare(s.markedKey(), key) < 0 {
		s.marks.SeekGE(s.move.markKey(key))
	}

	s.settled = bytes.Compare(key, s.cursor) < 0 || (s.marks.Valid() && bytes.Equal(s.markedKey(), key))
	return s.marks.Error() == nil
}

// markedKey returns the key that the current mark refers to. s.marks must be valid.
func (s *scanIter) markedKey() []byte { return s.marks.Key()[2*prefixBytes:] }

func (s *scanIter) Err() error   { return errors.Join(s.Iterator.Err(), s.marks.Error()) }
func (s *scanIter) Close() error { return errors.Join(s.Iterator.Close(), s.marks.Close()) }

// dividedIter filters the rows under the parent's prefix down to those of one half. A settled row there always belongs
// to the parent; for an unsettled row, DivideFunc decides.
type dividedIter struct {
	*scanIter
	half  *Shard
	value []byte
}

func (s *dividedIter) Next() (ok bool) {
	for !ok && s.scanIter.Next() {
		if s.settled {
			s.value = s.scanIter.Value()
			ok = s.half.group == s.move.parent.group
		} else {
			s.value, ok = s.move.divideFor(s.half, s.Key(), s.scanIter.Value())
		}
	}
	return ok
}

func (s *dividedIter) Value() []byte { return s.value }

// unionIter merges two iterators that have no key in common.
type unionIter struct {
	iters   [2]kv.Iterator
	valid   [2]bool
	current int // index of the iterator that is positioned at the current key
	started bool
}

func (u *unionIter) Next() bool {
	if !u.started {
		u.started = true
		u.valid = [2]bool{u.iters[0].Next(), u.iters[1].Next()}
	} else if u.valid[u.current] {
		u.valid[u.current] = u.iters[u.current].Next()
	}

	u.current = 0
	if !u.valid[0] || (u.valid[1] && bytes.Compare(u.iters[1].Key(), u.iters[0].Key()) < 0) {
		u.current = 1
	}
	return u.valid[u.current] && u.Err() == nil
}

func (u *unionIter) Key() []byte   { return u.iters[u.current].Key() }
func (u *unionIter) Value() []byte { return u.iters[u.current].Value() }
func (u *unionIter) Err() error    { return errors.Join(u.iters[0].Err(), u.iters[1].Err()) }
func (u *unionIter) Close() error  { return errors.Join(u.iters[0].Close(), u.iters[1].Close()) }
