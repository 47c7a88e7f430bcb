package fsm

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// ChecksumLevel is the feature level that all members need before a Checksum entry may enter the log.
const ChecksumLevel = 5

// Sum is the hash of a shard's whole state after the entry at Index. It is the same on all replicas that applied the
// same log.
type Sum struct {
	Index uint64
	Hash  uint64
}

// OnChecksum registers f, which Apply calls for each Checksum entry with the index, the entry and a view of the state
// right after it. Hashing a large state takes long, so f should do it in another goroutine while commands go on; it
// must then close the view. Call OnChecksum before the first Apply.
func (m *Machine) OnChecksum(f func(index uint64, e *Entry, view kv.View)) { m.onSum = f }

// checksum flushes all changes, so that the stored state includes this entry, and passes a view of it to onSum.
func (m *Machine) checksum(e *Entry) error {
	if m.onSum == nil {
		return nil
	}

	m.unflushed++ // the applied index changed too, and it is part of the state
	if err := m.Flush(); err != nil {
		return err
	}

	m.onSum(m.applied.Index, e, m.store.View())
	return nil
}

// HashState hashes a whole shard in key order: rows of all data types, client windows, the expiry index and the applied
// index. Of the results in windows it hashes only the codes, so that builds may differ in the wording of an error.
// It calls pause with the size of each row after hashing it and stops if pause returns an error.
func HashState(r kv.Reader, pause func(bytes int) error) (uint64, error) {
	it, err := r.Iter(nil, nil)
	if err != nil {
		return 0, fmt.Errorf("hash state: %w", err)
	}
	defer it.Close()

	h := xxh3.New()
	var buf []byte
	for it.Next() {
		buf = binary.AppendUvarint(buf[:0], uint64(len(it.Key())))
		buf = append(buf, it.Key()...)
		value := it.Value()
		if bytes.HasPrefix(it.Key(), []byte(prefixWindow)) {
			value = withoutBodies(value)
		}

		buf = binary.AppendUvarint(buf, uint64(len(value)))
		buf = append(buf, value...)
		_, _ = h.Write(buf) // never fails
		if err := pause(len(buf)); err != nil {
			return 0, err
		}
	}

	if err := it.Err(); err != nil {
		return 0, fmt.Errorf("hash state: %w", err)
	}
	return h.Sum64(), nil
}

// withoutBodies returns a stored slot of a window without the bodies of its results. Successful results lose theirs
// too, because the result of a batch has the errors of its items.
func withoutBodies(stored []byte) []byte {
	slot, err := decodeWindowSlot(stored)
	if err != nil {
		return stored // damage must change the hash
	}

	results, _ := DecodeResults(slot.results) // decodeWindowSlot has checked them
	for i := range results {
		results[i].Body = nil
	}

	slot.results = AppendResults(nil, results)
	return slot.append(nil)
}
