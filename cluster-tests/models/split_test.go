package models

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestMovedUnmodeledCommandDoesNotConsumeSequenceNumber(t *testing.T) {
	const typeID, op = 9, 1
	type slot = catalog.Body[uint16]

	machine := func() fsm.Type {
		return fsm.Type{
			ID:        typeID,
			Ops:       []fsm.Op{fsm.Command(op, "touch", func(_ *fsm.Tx, req *slot) (slot, error) { return *req, nil })},
			CallSlots: func(_ uint8, req any) (fsm.SlotRange, bool) { return fsm.OneSlot(req.(*slot).V), true },
		}
	}

	for _, c := range []struct {
		name         string
		client       [16]byte
		slot         string
		wantAdmitted bool
	}{
		{"moved", fsm.OneShotClientID([16]byte{15: 1}), "100", true},
		{"kept", fsm.OneShotClientID([16]byte{15: 1}), "99", false},
		{"moved, but not of a one-shot client", [16]byte{1}, "100", false},
	} {
		s := NewShard([]Type{{ID: typeID, Machine: machine}}, 1)
		frame := fsm.Frame{Client: c.client, Seq: 1, Deadline: 1000, Calls: []fsm.Call{{Type: typeID, Op: op, Body: []byte(c.slot)}}}
		for _, e := range []fsm.Entry{
			{Kind: fsm.Split, Split: fsm.SplitSpec{Child: 2, Whole: AllSlots(), At: 100}},
			{Frames: []fsm.Frame{frame}},
		} {
			if err := s.Apply(s.Index+1, e.Append(nil)); err != nil {
				t.Fatal(err)
			}
		}

		if got := s.admit(&frame); got != c.wantAdmitted {
			t.Errorf("%s: admit(retried frame) = %v, want %v", c.name, got, c.wantAdmitted)
		}
	}
}
