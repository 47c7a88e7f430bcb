package fsm

import (
	"bytes"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxScanned is the number of rows that one step of a restore looks at. Changing it needs a new feature level.
const maxScanned = 4096

// spans returns the ranges of the group's keys that have the rows of a data type.
func (r *Registry) spans(typeID uint8) (spans []Span) {
	for i := range r.types {
		t := &r.types[i]
		prefix := string([]byte{t.ID})

		if t.Shared != nil {
			for _, s := range t.Shared.Spans[typeID] {
				spans = append(spans, Span{prefix + s.Lower, prefix + s.Upper})
			}
		} else if t.ID == typeID {
			spans = append(spans, Span{prefix, string([]byte{t.ID + 1})})
		}
	}
	return spans
}

// scan calls f for the keys in the spans that are not before from, until f returns false.
func scan(r kv.Reader, spans []Span, from string, f func(key, value []byte) bool) error {
	for _, s := range spans {
		if from >= s.Upper {
			continue
		}

		it, err := r.Iter([]byte(max(s.Lower, from)), []byte(s.Upper))
		if err != nil {
			return err
		}

		more := true
		for more && it.Next() {
			more = f(it.Key(), it.Value())
		}

		err = it.Err()
		_ = it.Close()
		if err != nil || !more {
			return err
		}
	}

	return nil
}

// occupied returns the given types that have data and are not fenced. A few rows of the shard as a whole are no data,
// because totals stay when all items are deleted.
func (r *Registry) occupied(reader kv.Reader, state *Restore, types []uint8) (occupied []uint8, _ error) {
	for _, id := range types {
		if state.Fences(id) {
			continue
		}

		n := 0
		err := scan(reader, r.spans(id), "", func(key, value []byte) bool {
			if slot := r.byID[key[0]].Slot; slot != nil && n < maxScanned {
				if _, ok := slot(key[1:], value); !ok {
					n++
					return true
				}
			}

			occupied = append(occupied, id)
			return false
		})
		if err != nil {
			return nil, err
		}
	}

	return occupied, nil
}

// clearSome deletes what earlier attempts have loaded. Sweeps only move expiry entries forward, so none escapes the cursor.
func clearSome(tx *Tx, q *Restore) (Restore, error) {
	m, r := tx.m, &tx.m.restore
	if err := r.Expect(q.Attempt, Clearing, Loading); err != nil || r.Phase == Loading {
		return *r, err
	}

	spans := []Span{{prefixPiece, "\x00q"}, {prefixExpiry, "\x00y"}}
	for _, id := range r.Types {
		spans = append(spans, m.reg.spans(id)...)
	}

	slices.SortFunc(spans, func(a, b Span) int { return strings.Compare(a.Lower, b.Lower) })
	from := string(r.Cursor)
	n := 0

	r.Phase = Loading
	r.Cursor = nil
	err := scan(m.batch, spans, from, func(key, _ []byte) bool {
		if n++; n > maxScanned {
			r.Phase, r.Cursor = Clearing, bytes.Clone(key)
			return false
		}

		if _, typeID, _, expiry := splitExpiryKey(key); !expiry || m.reg.fenced(r, typeID) {
			m.del(key)
		}
		return true
	})

	return m.saveRestore(), err
}
