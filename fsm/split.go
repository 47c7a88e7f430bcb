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

// OpHalf is a query of type 0 with an empty request. Decode its answer with DecodeHalf. Sent with other queries, it says
// which slots their answers cover.
const OpHalf = 65

// Splitter is a Store that can split. The store of a data shard must be one.
type Splitter interface {
	Split(kv.Split) error
}

// IsSplit reports whether an encoded entry is a Split. It does not check the encoding.
func IsSplit(entry []byte) bool { return isKind(entry, Split) }

func isKind(entry []byte, kind EntryKind) bool {
	return len(entry) > entryHeader && EntryKind(entry[entryHeader]) == kind
}

// Restoring reports whether a restore is under way. It must not run concurrently with Apply.
func (m *Machine) Restoring() bool { return m.restore.Phase != Idle }

// split applies a Split entry. before is the position of the previous entry. The entry has no effect if it is a
// repetition, or while a restore or a rewind is under way.
func (m *Machine) split(d Division, before Applied, out *Outcome) error {
	if !m.applied.Half.Slots().Covers(d.Whole) || m.Restoring() || m.applied.Rewinding() {
		return nil
	}

	store, ok := m.store.(Splitter)
	if !ok {
		return errors.New("this group cannot split")
	}

	// The store must get the entry's position only together with the split, or a restart could skip it.
	lower := m.applied
	m.applied = before
	if err := m.Flush(); err != nil {
		return err
	}

	lower.Half = Half{Division: d, Index: lower.Index}
	upper := lower
	upper.Half.Upper = true
	upper.Clients = 0
	err := store.Split(kv.Split{Child: d.Child, At: d.At, Divide: m.reg.Divide, Lower: lower.rows(), Upper: upper.rows()})
	if err != nil {
		return err
	}

	m.applied = lower
	out.Split = true
	m.dropRows()
	return nil
}

func (a *Applied) rows() []kv.Pair {
	return []kv.Pair{{Key: []byte(keyApplied), Value: appendApplied(nil, a)}, {Key: []byte(keyHalf), Value: a.Half.Append(nil)}}
}

// Divide implements kv.Divide. Both halves get the machine's own rows, including the windows of one-shot clients. Other
// windows stay with the parent: their clients retry there, and number their frames for the child from 1.
func (r *Registry) Divide(at uint16, key, value []byte) (stays bool, inherited []byte, moves bool) {
	_, typeID, row, isExpiry := splitExpiryKey(key)
	var content []byte

	if !isExpiry {
		typeID = key[0]
		row = key[1:]
		content = value
	}

	client, isWindow := bytes.CutPrefix(key, []byte(prefixWindow))
	if isExpiry && typeID == 0 {
		client = row
		isWindow = true
	}

	if isWindow {
		return true, value, bytes.HasPrefix(client, oneShot[:]) && !inject.On(inject.NoWindows)
	}
	if bytes.HasPrefix(key, []byte(prefixClientShare)) {
		return true, value, false
	}

	t := r.byID[typeID]
	if t == nil || t.Slot == nil {
		return true, value, true
	}

	if slot, ok := t.Slot(row, content); ok {
		return slot < at || inject.On(inject.KeepMoved), value, slot >= at
	}
	if isExpiry || t.Inherit == nil {
		return true, value, true
	}

	inherited, moves = t.Inherit(row, value)
	return true, inherited, moves
}

func (d Division) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(d.Child))
	for _, slot := range []uint16{d.Whole.First, d.At, d.Whole.Last} {
		dst = binary.BigEndian.AppendUint16(dst, slot)
	}
	return dst
}

func decodeDivision(in *wire.Decoder) (d Division) {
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
func (h Half) Append(dst []byte) []byte {
	if h.Index == 0 {
		return dst
	}

	dst = binary.AppendUvarint(h.append(dst), h.Index)
	if h.Upper {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// DecodeHalf decodes what Append encoded.
func DecodeHalf(b []byte) (Half, error) {
	if len(b) == 0 {
		return Half{}, nil
	}
	d := wire.NewDecoder(b)
	h := Half{Division: decodeDivision(&d), Index: d.Uvarint(), Upper: d.Byte() == 1}
	return h, d.End("last split")
}

func readHalf(r kv.Reader) (Half, error) {
	value, err := r.Get([]byte(keyHalf))
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return Half{}, fmt.Errorf("read last split: %w", err)
	}
	return DecodeHalf(value)
}

func halfOp() Op {
	return Op{Number: OpHalf, Name: "half", Query: true, Point: true, query: func(v *View, _, dst []byte) ([]byte, error) {
		return v.half.Append(dst), nil
	}}
}
