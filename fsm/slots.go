package fsm

import (
	"errors"
	"fmt"
	"math"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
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
	if h.Index == 0 || inject.On(inject.AcceptMoved) {
		return nil
	}

	t := r.byID[typeID]
	if t == nil { // an operation of the machine
		return nil
	}

	if s, ok := t.touches(&r.ops[typeID][op], request); ok && !h.Slots().Covers(s) {
		return Errorf(Moved, movedFormat, s.First, s.Last)
	}
	return nil
}

// routed is a request that belongs to the slot of a key.
type routed interface{ RoutingKey() string }

// unwrap returns the message inside a request of package message, and other requests as they are.
func unwrap(request any) any {
	if adapter, ok := request.(interface{ Message() any }); ok {
		return adapter.Message()
	}
	return request
}

func isRouted[Q any]() bool {
	_, ok := unwrap(new(Q)).(routed)
	return ok
}

// WholeShard returns the operation, marked as one that a shard executes for whatever slots it has, such as a list. It
// must not write a row whose key comes from the request, because a split may have moved that key.
func (o Op) WholeShard() Op {
	o.wholeShard = true
	return o
}

// IsWholeShard reports whether the operation is marked with WholeShard.
func (o Op) IsWholeShard() bool { return o.wholeShard }

// checkRouting returns an error if a shard could not tell whether an operation belongs to it. The parent of a split would
// acknowledge such a write, although reads go to the child.
func (t *Type) checkRouting(op *Op) error {
	inShards := t.Slot != nil
	if !inShards || op.routed || op.wholeShard || t.Touches != nil {
		return nil
	}
	return fmt.Errorf("data type %+q: operation %+q has no slot: give its request a method RoutingKey, or mark it with WholeShard", t.Name, op.Name)
}

// touches returns the slots of a decoded request, or false if it is for the shard as a whole.
func (t *Type) touches(op *Op, request any) (s Slots, ok bool) {
	if op.wholeShard {
		return s, false
	}

	request = unwrap(request)
	if t.Touches != nil {
		if s, ok = t.Touches(op.Number, request); ok {
			return s, true
		}
	}

	if q, ok := request.(routed); ok {
		return OneSlot(routing.Slot(q.RoutingKey())), true
	}
	return Slots{}, false
}

// Touched returns the slots of an encoded call. ok is false if the call is for the shard as a whole, or is not a valid
// one of this type.
func (t *Type) Touched(c Call) (s Slots, ok bool) {
	for i := range t.Ops {
		if op := &t.Ops[i]; c.Type == t.ID && op.Number == c.Op {
			if request, err := op.decode(c.Body); err == nil {
				return t.touches(op, request)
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
		out.Code = OK
		out.Message = ""
		out.Results = []Result{{Code: Moved, Body: fmt.Appendf(nil, movedFormat, s.First, s.Last)}}
	}
}
