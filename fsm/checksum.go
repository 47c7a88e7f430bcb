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

// StateHash is the hash of a shard's whole state after the entry at Index. It is the same on all replicas that applied the
// same log.
type StateHash struct {
	Index uint64
	Hash  uint64
}

// OnChecksum registers f, which Apply calls for each Checksum entry with the entry's index, the entry, and a view of the
// state immediately after it. f must close the view. Hashing a large state is slow, so f should hash in another goroutine
// while commands continue. Call OnChecksum before the first Apply.
func (m *Machine) OnChecksum(f func(index uint64, e *Entry, view kv.View)) { m.onChecksum = f }

// checksum flushes all changes, so that the stored state includes this entry, and passes a view of it to onChecksum.
func (m *Machine) checksum(e *Entry) error {
	if m.onChecksum == nil {
		return nil
	}

	// Force a write even if no row has changed, because the applied index is part of the hashed state.
	m.unflushedBytes++
	if err := m.Flush(); err != nil {
		return err
	}

	m.onChecksum(m.applied.Index, e, m.store.View())
	return nil
}

// HashState hashes a whole shard in key order: the rows of all data types, the client windows, the expiry index and the
// applied index. Of the results stored in client windows it hashes only the codes, so that builds may differ in their error messages.
//
// After each row it calls pause with the number of bytes hashed, which lets the caller throttle it. If pause returns an
// error, HashState stops and returns that error.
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

// withoutBodies returns an encoded windowSlot (one frame's record in a client window) with the bodies of its results removed. The
// bodies of successful results are removed too, because the response to a batch contains the error messages of its items.
func withoutBodies(stored []byte) []byte {
	slot, err := decodeWindowSlot(stored)
	if err != nil {
		return stored // hash a corrupt value as it is, so that the corruption is detected
	}

	results, _ := DecodeResults(slot.results) // decodeWindowSlot has checked them
	for i := range results {
		results[i].Body = nil
	}

	slot.results = AppendResults(nil, results)
	return slot.append(nil)
}
