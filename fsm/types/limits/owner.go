package limits

import (
	"bytes"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Owner is a hash of the client that a counter belongs to, or 0. A client can have any number of counters, such as one per
// resource, and OpResetOwner resets them all. A Key is a hash that does not reveal the client, so each counter with an Owner
// has an entry in a secondary index, the owner index, keyed by home, owner and key. The counter's entry in the expiry index
// also includes the owner, so that the sweep deletes the owner index entry together with the counter.
type Owner uint64

const (
	ownerBytes       = 8
	ownerPrefixBytes = 1 + homeBytes + ownerBytes
	// maxResetBatch is the maximum number of counters that one command resets. It bounds the time to apply the command.
	maxResetBatch = 1000
)

// prefix returns the key prefix of the owner's entries in the owner index.
func (o Owner) prefix(home uint16) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16([]byte{'o'}, home), uint64(o))
}

// isOwnerIndexKey reports whether key belongs to the owner index. No other key has that length.
func isOwnerIndexKey(key []byte) bool { return len(key) == ownerPrefixBytes+KeyBytes }

// indexByOwner adds a new counter to the owner index and to the expiry index.
func (r *row) indexByOwner(tx *fsm.Tx, l *Limit) {
	r.stored = true
	r.schedule(tx, l.Key[:], l.Owner)
	tx.Set(append(l.Owner.prefix(r.home.Slot), l.Key[:]...), []byte{0})
}

// ResetOwnerRequest resets the next batch of an owner's counters, starting at From. The effect on each counter is that of a
// ResetRequest.
type ResetOwnerRequest struct {
	Home  uint16
	Owner Owner
	From  Key // zero at first, then ResetOwnerResult.Next
}

// Append appends the encoding.
func (req *ResetOwnerRequest) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint16(dst, req.Home)
	return append(binary.LittleEndian.AppendUint64(dst, uint64(req.Owner)), req.From[:]...)
}

// Decode decodes what Append encoded.
func (req *ResetOwnerRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Home, req.Owner = decodeHome(&d).Slot, Owner(d.Uint64())
	copy(req.From[:], d.Bytes(KeyBytes))
	return d.Finish("reset the counters of an owner")
}

func (req *ResetOwnerRequest) slots() (fsm.SlotRange, bool) { return fsm.OneSlot(req.Home), true }

// ResetOwnerResult reports how many counters were reset. Next is the key at which to continue, or zero after the last batch.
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
	return d.Finish("reset counters of an owner")
}

func resetOwner(tx *fsm.Tx, req *ResetOwnerRequest) (*ResetOwnerResult, error) {
	keys, err := ownedKeys(tx, req)
	if err != nil {
		return nil, err
	}

	result := &ResetOwnerResult{}
	if len(keys) > maxResetBatch {
		keys, result.Next = keys[:maxResetBatch], keys[maxResetBatch]
	}

	result.Reset, err = resetKeys(tx, &ResetRequest{Keys: keys})
	return result, err
}

// ownedKeys returns the keys of the owner's counters, starting at req.From. It returns up to maxResetBatch+1 keys: the extra key
// is where the next command continues.
func ownedKeys(tx *fsm.Tx, req *ResetOwnerRequest) (keys []Key, _ error) {
	end := append(req.Owner.prefix(req.Home), bytes.Repeat([]byte{0xff}, KeyBytes+1)...)
	err := message.EachRaw(tx, append(req.Owner.prefix(req.Home), req.From[:]...), end, func(key, _ []byte) (bool, error) {
		if isOwnerIndexKey(key) {
			keys = append(keys, Key(key[ownerPrefixBytes:]))
		}
		return len(keys) <= maxResetBatch, nil
	})
	return keys, err
}
