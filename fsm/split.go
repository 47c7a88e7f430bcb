package fsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// OpSplitState is a built-in query (type 0) with an empty request. Decode its response with DecodeSplitState. Send it together
// with other queries to learn which slots their results cover.
const OpSplitState = 65

// Splitter is implemented by stores that can split. The store of a data shard must implement it.
type Splitter interface {
	Split(kv.Split) error
}

// IsSplit reports whether an encoded entry is a Split. It does not validate the encoding.
func IsSplit(entry []byte) bool { return isKind(entry, Split) }

func isKind(entry []byte, kind EntryKind) bool {
	return len(entry) > entryHeader && EntryKind(entry[entryHeader]) == kind
}

// Restoring reports whether a restore is in progress. It must not run concurrently with Apply.
func (m *Machine) Restoring() bool { return m.restore.Phase != Idle }

// split applies a Split entry. before is the position of the previous entry. The entry has no effect if it is a
// duplicate, or if a restore or a rewind is in progress.
func (m *Machine) split(spec SplitSpec, before Applied, out *Outcome) error {
	alreadySplit := !m.applied.LastSplit.Slots().Covers(spec.Whole)
	if alreadySplit || m.Restoring() || m.applied.Rewinding() {
		return nil
	}

	store, ok := m.store.(Splitter)
	if !ok {
		return errors.New("this group cannot split")
	}

	// The store divides only what it contains, so flush first. Flush at the previous position: this entry's index must
	// reach the store atomically with the split, or a restart between the two writes would skip the split.
	parent := m.applied
	m.applied = before
	if err := m.Flush(); err != nil {
		return err
	}

	// Parent and child both continue from this entry's index and time. The child inherits only the records of one-shot clients.
	parent.LastSplit = SplitState{SplitSpec: spec, Index: parent.Index}
	child := parent
	child.LastSplit.Upper = true
	child.Clients = 0

	err := store.Split(kv.Split{Child: spec.Child, At: spec.At, Divide: m.reg.Divide, Lower: parent.rows(), Upper: child.rows()})
	if err != nil {
		return err
	}

	m.applied = parent
	out.Split = true

	// The cache may hold rows that now belong to the child.
	m.dropRows()
	return nil
}

// rows encodes a as the two rows that store the applied position and the last split.
func (a *Applied) rows() []kv.Pair {
	return []kv.Pair{{Key: []byte(keyApplied), Value: appendApplied(nil, a)}, {Key: []byte(keySplitState), Value: a.LastSplit.Append(nil)}}
}

// Divide implements kv.DivideFunc. For a split at the given slot, it reports whether a row stays in the parent, and whether
// the child gets the row and with which value. An entry of the expiry index follows the row that it refers to.
func (r *Registry) Divide(at uint16, key, value []byte) (stays bool, inherited []byte, moves bool) {
	_, typeID, row, isExpiry := splitExpiryKey(key)
	var content []byte

	if !isExpiry {
		typeID = key[0]
		row = key[1:]
		content = value
	}

	// The child gets a copy of the records of one-shot clients. The records of ordinary clients, and the per-owner counts of
	// those records, are not copied: those clients send their retries to the parent, and start at sequence number 1 in the
	// child.
	client, isWindow := bytes.CutPrefix(key, []byte(prefixWindow))
	if isExpiry && typeID == 0 {
		client = row
		isWindow = true
	}

	if isWindow {
		return true, value, bytes.HasPrefix(client, oneShotPrefix[:]) && !inject.On(inject.SplitLosesDedup)
	}
	if bytes.HasPrefix(key, []byte(prefixClientShare)) {
		return true, value, false
	}

	// Both shards get the machine's other rows, and the rows of data types that have no slots.
	t := r.byID[typeID]
	if t == nil || t.Slot == nil {
		return true, value, true
	}

	// A row with a slot goes to the shard that owns the slot.
	if slot, ok := t.Slot(row, content); ok {
		return slot < at || inject.On(inject.KeepMoved), value, slot >= at
	}

	// Any other row belongs to the shard as a whole. The child gets a copy, unless the data type decides otherwise.
	if isExpiry || t.Inherit == nil {
		return true, value, true
	}

	inherited, moves = t.Inherit(row, value)
	return true, inherited, moves
}

func (d SplitSpec) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(d.Child))
	for _, slot := range []uint16{d.Whole.First, d.At, d.Whole.Last} {
		dst = binary.BigEndian.AppendUint16(dst, slot)
	}
	return dst
}

func decodeSplitSpec(in *wire.Decoder) (d SplitSpec) {
	d.Child = in.Uint32()
	for _, slot := range []*uint16{&d.Whole.First, &d.At, &d.Whole.Last} {
		*slot = uint16(in.Byte())<<8 | uint16(in.Byte())
	}

	if d.Child == 0 || d.At <= d.Whole.First || d.At > d.Whole.Last {
		in.Fail()
	}
	return d
}

// Append appends the encoding, which is empty for the zero value.
func (h SplitState) Append(dst []byte) []byte {
	if h.Index == 0 {
		return dst
	}

	dst = binary.AppendUvarint(h.append(dst), h.Index)
	return append(dst, wire.Bit(h.Upper, 1))
}

// DecodeSplitState decodes what Append encoded.
func DecodeSplitState(b []byte) (SplitState, error) {
	if len(b) == 0 {
		return SplitState{}, nil
	}
	d := wire.NewDecoder(b)
	h := SplitState{SplitSpec: decodeSplitSpec(&d), Index: d.Uvarint(), Upper: d.Byte() == 1}
	return h, d.Finish("last split")
}

func readSplitState(r kv.Reader) (SplitState, error) {
	value, err := r.Get([]byte(keySplitState))
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return SplitState{}, fmt.Errorf("read last split: %w", err)
	}
	return DecodeSplitState(value)
}

func splitStateOp() Op {
	return Op{Number: OpSplitState, Name: "half", Query: true, Point: true, query: func(v *View, _, dst []byte) ([]byte, error) {
		return v.lastSplit.Append(dst), nil
	}}
}
