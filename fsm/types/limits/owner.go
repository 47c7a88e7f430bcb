package limits

import (
	"bytes"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Owner is a hash of the client that a counter belongs to, or 0. It supports resetting all counters of a client, who can
// have any number of them, such as one per resource. Keys do not reveal the client, so each such counter has a listing in
// a secondary index: an empty row under its home, owner and key. The counter's entry in the expiry index also includes the
// owner, so that the sweep deletes the listing with the counter.
type Owner uint64

const (
	ownerBytes       = 8
	ownerPrefixBytes = 1 + homeBytes + ownerBytes
	// maxOwned is the number of counters that one command resets.
	maxOwned = 1000
)

// prefix returns the beginning of the keys of the owner's listings.
func (o Owner) prefix(home uint16) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16([]byte{'o'}, home), uint64(o))
}

func isListing(key []byte) bool { return len(key) == ownerPrefixBytes+KeyBytes }

// list adds a new counter to the listings of its owner, and to the expiry index.
func (r *row) list(tx *fsm.Tx, l *Limit) {
	r.stored = true
	r.schedule(tx, l.Key[:], l.Owner)
	tx.Set(append(l.Owner.prefix(r.home.Slot), l.Key[:]...), []byte{0})
}

// ResetOwnerRequest resets some of the counters of an owner, as ResetRequest does.
type ResetOwnerRequest struct {
	Home  uint16
	Owner Owner
	From  Key // zero at first, then ResetOwnerResult.Next
}

// Append appends the encoding.
func (q *ResetOwnerRequest) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint16(dst, q.Home)
	return append(binary.LittleEndian.AppendUint64(dst, uint64(q.Owner)), q.From[:]...)
}

// Decode decodes what Append encoded.
func (q *ResetOwnerRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Home, q.Owner = decodeHome(&d).Slot, Owner(d.Uint64())
	copy(q.From[:], d.Bytes(KeyBytes))
	return d.End("reset the counters of an owner")
}

func (q *ResetOwnerRequest) slots() (fsm.Slots, bool) { return fsm.OneSlot(q.Home), true }

// ResetOwnerResult has the number of counters that were reset. Next is zero if there are no others.
type ResetOwnerResult struct {
	Reset uint32
	Next  Key
}

// Append appends the encoding.
func (r *ResetOwnerResult) Append(dst []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(r.Reset)), r.Next[:]...)
}

// Decode decodes what Append encoded.
func (r *ResetOwnerResult) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Reset = d.Uint32()
	copy(r.Next[:], d.Bytes(KeyBytes))
	return d.End("reset counters of an owner")
}

func resetOwner(tx *fsm.Tx, q *ResetOwnerRequest) (*ResetOwnerResult, error) {
	keys, err := ownedKeys(tx, q)
	if err != nil {
		return nil, err
	}

	r := &ResetOwnerResult{}
	if len(keys) > maxOwned {
		keys, r.Next = keys[:maxOwned], keys[maxOwned]
	}

	r.Reset, err = resetKeys(tx, &ResetRequest{Keys: keys})
	return r, err
}

// ownedKeys returns the batch of keys for one command, and the key at which the next command continues.
func ownedKeys(tx *fsm.Tx, q *ResetOwnerRequest) (keys []Key, _ error) {
	end := append(q.Owner.prefix(q.Home), bytes.Repeat([]byte{0xff}, KeyBytes+1)...)
	it, err := tx.Iter(append(q.Owner.prefix(q.Home), q.From[:]...), end)
	if err != nil {
		return nil, err
	}
	defer it.Close()

	for len(keys) <= maxOwned && it.Next() {
		if isListing(it.Key()) {
			keys = append(keys, Key(it.Key()[ownerPrefixBytes:]))
		}
	}
	return keys, it.Err()
}
