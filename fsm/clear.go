package fsm

import (
	"bytes"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxScanned is the maximum number of rows that one step of a restore examines. Changing it requires a new feature level.
const maxScanned = 4096

// spans returns the key ranges that hold the rows of a data type, including the rows that a type with RestoreHooks stores on its behalf.
func (r *Registry) spans(typeID uint8) (spans []KeyRange) {
	for i := range r.types {
		t := &r.types[i]
		prefix := string([]byte{t.ID})

		if t.RestoreHooks != nil {
			for _, s := range t.RestoreHooks.KeyRanges[typeID] {
				spans = append(spans, KeyRange{prefix + s.Lower, prefix + s.Upper})
			}
		} else if t.ID == typeID {
			spans = append(spans, KeyRange{prefix, string([]byte{t.ID + 1})})
		}
	}
	return spans
}

// scan calls f for each key in the spans, starting at the key from, until f returns false.
func scan(r kv.Reader, spans []KeyRange, from string, f func(key, value []byte) bool) error {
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

// occupied returns those of the given data types that have data and are not already fenced (blocked by a restore). It ignores up
// to maxScanned shard-wide rows (rows without a slot), because such rows hold totals, which remain after all items are deleted.
func (r *Registry) occupied(reader kv.Reader, state *Restore, types []uint8) (occupied []uint8, _ error) {
	for _, id := range types {
		if state.IsFenced(id) {
			continue
		}

		shardWideRows := 0
		err := scan(reader, r.spans(id), "", func(key, value []byte) bool {
			if slot := r.byID[key[0]].Slot; slot != nil && shardWideRows < maxScanned {
				if _, ok := slot(key[1:], value); !ok {
					shardWideRows++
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

// clearSome implements OpClear. It deletes a bounded number of the rows that earlier restore attempts loaded, and stores a cursor
// for the next call. Sweeps between calls only move entries of the expiry index to later keys, so the cursor cannot miss one.
func clearSome(tx *Tx, req *Restore) (Restore, error) {
	m := tx.m
	state := &m.restore
	if err := state.CheckAttempt(req.Attempt, Clearing, Loading); err != nil {
		return *state, err
	}
	if state.Phase == Loading { // nothing is left to clear
		return *state, nil
	}

	spans := []KeyRange{{prefixPiece, afterPieces}, {prefixExpiry, afterExpiry}}
	for _, id := range state.Types {
		spans = append(spans, m.reg.spans(id)...)
	}
	slices.SortFunc(spans, func(a, b KeyRange) int { return strings.Compare(a.Lower, b.Lower) })

	// Clearing is complete unless the scan below stops at its limit.
	from := string(state.Cursor)
	state.Phase = Loading
	state.Cursor = nil

	scanned := 0
	err := scan(m.batch, spans, from, func(key, _ []byte) bool {
		scanned++
		if scanned > maxScanned {
			state.Phase = Clearing
			state.Cursor = bytes.Clone(key)
			return false
		}

		// All data types share the expiry index, so keep the index entries of the data types that are not being restored.
		if _, typeID, _, isExpiry := splitExpiryKey(key); !isExpiry || m.reg.fenced(state, typeID) {
			m.del(key)
		}
		return true
	})

	return m.saveRestore(), err
}
