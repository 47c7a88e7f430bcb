package fsm

import (
	"errors"
	"fmt"
	"math"

	"github.com/holdfastdb/holdfast/internal/plant"
)

// Slots is a range of hash slots that includes First and Last.
type Slots struct{ First, Last uint16 }

// OneSlot returns the range of a single slot.
func OneSlot(slot uint16) Slots { return Slots{slot, slot} }

// With returns the smallest range that includes s and slot.
func (s Slots) With(slot uint16) Slots { return Slots{min(s.First, slot), max(s.Last, slot)} }

// Has reports whether slot is in s.
func (s Slots) Has(slot uint16) bool { return s.First <= slot && slot <= s.Last }

// Covers reports whether all slots of other are in s.
func (s Slots) Covers(other Slots) bool { return s.Has(other.First) && s.Has(other.Last) }

// Division describes the split of a shard. The parent keeps the slots of Whole below At, and the child gets the others.
type Division struct {
	Child uint32
	Whole Slots
	At    uint16
}

// Half describes the last split in which a shard took part, as parent or as child. It is zero if there was none.
type Half struct {
	Division
	// Index is the log index of the split.
	Index uint64
	// Upper is true in the child.
	Upper bool
}

// Slots returns the slots for which the shard accepts calls. Before its first split, it accepts all: only the catalog
// knows its slots, and no caller can have an outdated route to it.
func (h Half) Slots() Slots {
	switch {
	case h.Index == 0:
		return Slots{0, math.MaxUint16}
	case h.Upper:
		return Slots{h.At, h.Whole.Last}
	}
	return Slots{h.Whole.First, h.At - 1}
}

// Slots returns the slots for which the shard accepts calls; see Half.Slots.
func (tx *Tx) Slots() Slots { return tx.m.applied.Half.Slots() }

// Slots returns the slots for which the shard accepts calls; see Half.Slots.
func (v *View) Slots() Slots { return v.half.Slots() }

// movedFormat is the message of a Moved result. It is stored in windows and parsed, so it must not change.
const movedFormat = "slots %d to %d are no longer all in this shard"

// MovedSlots returns the slots that a call touches, if err says that it was refused with Moved.
func MovedSlots(err error) (s Slots, ok bool) {
	refusal, ok := errors.AsType[*Error](err)
	if !ok || refusal.Code != Moved {
		return s, false
	}
	_, err = fmt.Sscanf(refusal.Message, movedFormat, &s.First, &s.Last)
	return s, err == nil
}

// checkSlots refuses a decoded request that touches slots of other shards.
func (r *Registry) checkSlots(h Half, typeID, op uint8, request any) error {
	if h.Index == 0 || plant.On(plant.AcceptMoved) {
		return nil
	}
	if s, ok := r.byID[typeID].touches(op, request); ok && !h.Slots().Covers(s) {
		return Errorf(Moved, movedFormat, s.First, s.Last)
	}
	return nil
}

func (t *Type) touches(op uint8, request any) (s Slots, ok bool) {
	if t == nil || t.Touches == nil {
		return s, false
	}
	if adapter, ok := request.(interface{ Message() any }); ok {
		request = adapter.Message()
	}
	return t.Touches(op, request)
}

// Touched is like Touches, for an encoded call. ok is also false if the call is not a valid one of this type.
func (t *Type) Touched(c Call) (s Slots, ok bool) {
	for i := range t.Ops {
		if op := &t.Ops[i]; c.Type == t.ID && op.Number == c.Op {
			if request, err := op.decode(c.Body); err == nil {
				return t.touches(c.Op, request)
			}
		}
	}
	return s, false
}

// Touched is like Type.Touched, for a call of any type.
func (r *Registry) Touched(c Call) (s Slots, ok bool) {
	if t := r.byID[c.Type]; t != nil {
		return t.Touched(c)
	}
	return s, false
}

// Forwardable reports whether the frame may be sent on to another shard if its call has moved.
func (f *Frame) Forwardable() bool { return len(f.Calls) == 1 && isOneShot(&f.Client) }

// redirect replaces the refusal of a forwardable frame with Moved if its call has moved. A refusal says that the frame
// was never executed, which only the shard with its slots can know.
func (m *Machine) redirect(f *Frame, out *FrameOutcome) {
	if (out.Code != Expired && out.Code != Exhausted) || !f.Forwardable() || m.reg.byID[f.Calls[0].Type] == nil {
		return
	}
	own := m.applied.Half.Slots()
	if s, ok := m.reg.byID[f.Calls[0].Type].Touched(f.Calls[0]); ok && !own.Has(s.First) {
		out.Code, out.Message = OK, ""
		out.Results = []Result{{Code: Moved, Body: fmt.Appendf(nil, movedFormat, s.First, s.Last)}}
	}
}
