package storage

import (
	"bytes"
	"errors"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file reads the halves of a split while their rows are moved; see split.go. Readers take no lock. They read the
// progress of the move from the same snapshot as the rows.

func getCopy(r reader, full []byte) ([]byte, error) {
	value, closer, err := get(r, full)
	if err != nil {
		return nil, err
	}
	defer closer.Close()
	return bytes.Clone(value), nil
}

// spans returns the ranges that readers need, in order.
func (m *move) spans() []pebble.KeyRange {
	spans := []pebble.KeyRange{m.parent.span(), m.child.span(), {Start: spanStart(groupMoves), End: spanStart(groupMarks + 1)}}
	slices.SortFunc(spans, func(a, b pebble.KeyRange) int { return bytes.Compare(a.Start, b.Start) })
	return spans
}

func (m *move) marksEnd() []byte { return slices.Concat(spanStart(groupMarks), m.child.end) }

// progress returns the key below which all are settled. moving is false before the split and after the move.
func (m *move) progress(snap reader) (cursor []byte, moving bool, err error) {
	record, err := getCopy(snap, m.key())
	if errors.Is(err, kv.ErrNotFound) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, err
	}
	return record[moveHeaderBytes:], true, nil
}

func (m *move) settled(r reader, cursor, key []byte) (bool, error) {
	if bytes.Compare(key, cursor) < 0 {
		return true, nil
	}

	_, err := getCopy(r, m.mark(key))
	if errors.Is(err, kv.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// share returns what one half has of a row that is not settled.
func (m *move) share(half *Shard, key, value []byte) ([]byte, bool) {
	stays, inherited, moves := m.divide(m.at, key, value)
	if half.group == m.parent.group {
		return value, stays
	}
	return inherited, moves
}

func (m *move) get(snap reader, half *Shard, key []byte) ([]byte, error) {
	cursor, moving, err := m.progress(snap)
	settled := true
	if moving {
		settled, err = m.settled(snap, cursor, key)
	}
	if err != nil {
		return nil, err
	}
	if settled {
		return getCopy(snap, slices.Concat(half.prefix, key))
	}

	value, err := getCopy(snap, slices.Concat(m.parent.prefix, key))
	if err != nil {
		return nil, err
	}

	if value, ok := m.share(half, key, value); ok {
		return value, nil
	}
	return nil, kv.ErrNotFound
}

func (m *move) iter(snap reader, half *Shard, lower, upper []byte) (kv.Iterator, error) {
	cursor, moving, err := m.progress(snap)
	if err != nil {
		return nil, err
	}
	if !moving || (upper != nil && bytes.Compare(upper, cursor) <= 0) {
		return half.iter(snap, lower, upper)
	}

	isParent := half.group == m.parent.group
	from := lower
	if !isParent && bytes.Compare(from, cursor) < 0 {
		from = cursor
	}

	rows, err := m.scan(snap, cursor, from, upper)
	if err != nil {
		return nil, err
	}

	shared := &shareIter{scanIter: rows, half: half}
	if isParent {
		return shared, nil
	}

	own, err := half.iter(snap, lower, upper)
	if err != nil {
		return nil, errors.Join(err, shared.Close())
	}
	return &unionIter{of: [2]kv.Iterator{own, shared}}, nil
}

// scanIter iterates over the keys under the parent's prefix, and knows which are settled.
type scanIter struct {
	kv.Iterator
	m       *move
	marks   *pebble.Iterator
	cursor  []byte
	settled bool
}

func (m *move) scan(r reader, cursor, lower, upper []byte) (*scanIter, error) {
	marks, err := r.NewIter(&pebble.IterOptions{LowerBound: m.mark(lower), UpperBound: m.marksEnd()})
	if err != nil {
		return nil, err
	}

	rows, err := m.parent.iter(r, lower, upper)
	if err != nil {
		return nil, errors.Join(err, marks.Close())
	}

	marks.First()
	return &scanIter{Iterator: rows, m: m, marks: marks, cursor: cursor}, nil
}

func (s *scanIter) Next() bool {
	if !s.Iterator.Next() {
		return false
	}

	key := s.Key()
	if s.marks.Valid() && bytes.Compare(s.marks.Key()[2*prefixBytes:], key) < 0 {
		s.marks.SeekGE(s.m.mark(key))
	}

	s.settled = bytes.Compare(key, s.cursor) < 0 || (s.marks.Valid() && bytes.Equal(s.marks.Key()[2*prefixBytes:], key))
	return s.marks.Error() == nil
}

func (s *scanIter) Err() error   { return errors.Join(s.Iterator.Err(), s.marks.Error()) }
func (s *scanIter) Close() error { return errors.Join(s.Iterator.Close(), s.marks.Close()) }

// shareIter iterates over the rows that one half has under the parent's prefix.
type shareIter struct {
	*scanIter
	half  *Shard
	value []byte
}

func (s *shareIter) Next() (ok bool) {
	for !ok && s.scanIter.Next() {
		if s.settled {
			s.value = s.scanIter.Value()
			ok = s.half.group == s.m.parent.group
		} else {
			s.value, ok = s.m.share(s.half, s.Key(), s.scanIter.Value())
		}
	}
	return ok
}

func (s *shareIter) Value() []byte { return s.value }

// unionIter merges two iterators that have no key in common.
type unionIter struct {
	of      [2]kv.Iterator
	valid   [2]bool
	at      int // which one has the current key
	started bool
}

func (u *unionIter) Next() bool {
	if !u.started {
		u.started, u.valid = true, [2]bool{u.of[0].Next(), u.of[1].Next()}
	} else if u.valid[u.at] {
		u.valid[u.at] = u.of[u.at].Next()
	}

	u.at = 0
	if !u.valid[0] || (u.valid[1] && bytes.Compare(u.of[1].Key(), u.of[0].Key()) < 0) {
		u.at = 1
	}
	return u.valid[u.at] && u.Err() == nil
}

func (u *unionIter) Key() []byte   { return u.of[u.at].Key() }
func (u *unionIter) Value() []byte { return u.of[u.at].Value() }
func (u *unionIter) Err() error    { return errors.Join(u.of[0].Err(), u.of[1].Err()) }
func (u *unionIter) Close() error  { return errors.Join(u.of[0].Close(), u.of[1].Close()) }
