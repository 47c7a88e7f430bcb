package fsm

import (
	"errors"
	"fmt"
	"math"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// SlotRange is the inclusive range of hash slots from First to Last.
type SlotRange struct{ First, Last uint16 }

// OneSlot returns the range of a single slot.
func OneSlot(slot uint16) SlotRange { return SlotRange{slot, slot} }

// SlotsOf returns the smallest range that includes the slot of every item, or false if there are no items.
func SlotsOf[T any](items []T, slot func(T) uint16) (SlotRange, bool) {
	if len(items) == 0 {
		return SlotRange{}, false
	}

	s := OneSlot(slot(items[0]))
	for _, item := range items[1:] {
		s = s.With(slot(item))
	}
	return s, true
}

// With returns the smallest range that includes s and slot.
func (s SlotRange) With(slot uint16) SlotRange {
	return SlotRange{min(s.First, slot), max(s.Last, slot)}
}

// Has reports whether slot is in s.
func (s SlotRange) Has(slot uint16) bool { return s.First <= slot && slot <= s.Last }

// Covers reports whether all slots of other are in s.
func (s SlotRange) Covers(other SlotRange) bool { return s.Has(other.First) && s.Has(other.Last) }

// SplitSpec describes the split of a shard. The parent keeps the slots of Whole below At, and the child gets the others.
type SplitSpec struct {
	Child uint32
	Whole SlotRange
	At    uint16
}

// SplitState describes the last split in which a shard took part, and whether the shard was the parent or the child. It is zero if
// the shard has never taken part in a split.
type SplitState struct {
	SplitSpec
	// Index is the log index of the split.
	Index uint64
	// Upper is true in the child.
	Upper bool
}

// Slots returns the slots for which the shard accepts calls. Before its first split a shard accepts all slots: only the
// catalog knows its range, and no client can have a stale route to it.
func (h SplitState) Slots() SlotRange {
	switch {
	case h.Index == 0:
		return SlotRange{0, math.MaxUint16}
	case h.Upper:
		return SlotRange{h.At, h.Whole.Last}
	}
	return SlotRange{h.Whole.First, h.At - 1}
}

// Slots returns the slots for which the shard accepts calls; see SplitState.Slots.
func (tx *Tx) Slots() SlotRange { return tx.m.applied.LastSplit.Slots() }

// Slots returns the slots for which the shard accepts calls; see SplitState.Slots.
func (v *View) Slots() SlotRange { return v.lastSplit.Slots() }

// movedFormat is the message of a Moved result. It is stored in client windows and parsed by MovedSlots, so it must not change.
const movedFormat = "slots %d to %d are no longer all in this shard"

// MovedSlots returns the slots that a rejected call touches. ok is false unless err is an *Error with the code Moved.
func MovedSlots(err error) (s SlotRange, ok bool) {
	moved, ok := errors.AsType[*Error](err)
	if !ok || moved.Code != Moved {
		return s, false
	}
	_, err = fmt.Sscanf(moved.Message, movedFormat, &s.First, &s.Last)
	return s, err == nil
}

// checkSlots returns a Moved error if a decoded request touches slots that the shard does not own.
func (r *Registry) checkSlots(h SplitState, typeID, op uint8, request any) error {
	if h.Index == 0 || inject.On(inject.AcceptMoved) {
		return nil
	}

	t := r.byID[typeID]
	if t == nil { // a built-in operation
		return nil
	}

	if s, ok := t.requestSlots(&r.ops[typeID][op], request); ok && !h.Slots().Covers(s) {
		return Errorf(Moved, movedFormat, s.First, s.Last)
	}
	return nil
}

// routed is implemented by requests that belong to the slot of a routing key.
type routed interface{ RoutingKey() string }

// unwrap returns the protobuf message inside an adapter from package fsm/message. It returns other requests unchanged.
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

// WholeShard returns o marked as an operation that applies to all the slots that the shard owns, such as a listing. Such
// an operation must not write a row whose key comes from the request, because a split may have moved that key.
func (o Op) WholeShard() Op {
	o.wholeShard = true
	return o
}

// checkRouting returns an error if there is no way to determine the slots of an operation. If the slots were unknown, the
// parent of a split would acknowledge writes to keys whose reads go to the child.
func (t *Type) checkRouting(op *Op) error {
	inCatalog := t.Slot == nil
	hasRouting := op.routed || op.wholeShard || t.CallSlots != nil
	if inCatalog || hasRouting {
		return nil
	}
	return fmt.Errorf("data type %+q: operation %+q has no slot: give its request a method RoutingKey, or mark it with WholeShard",
		t.Name, op.Name)
}

// requestSlots returns the slots of a decoded request, or false if it is for the shard as a whole.
func (t *Type) requestSlots(op *Op, request any) (s SlotRange, ok bool) {
	if op.wholeShard {
		return s, false
	}

	request = unwrap(request)
	if t.CallSlots != nil {
		if s, ok = t.CallSlots(op.Number, request); ok {
			return s, true
		}
	}

	if req, ok := request.(routed); ok {
		return OneSlot(routing.Slot(req.RoutingKey())), true
	}
	return SlotRange{}, false
}

// TouchedSlots returns the slots of an encoded call. ok is false if the call is for the shard as a whole, or is not a valid
// call of this data type.
func (t *Type) TouchedSlots(c Call) (s SlotRange, ok bool) {
	for i := range t.Ops {
		if op := &t.Ops[i]; c.Type == t.ID && op.Number == c.Op {
			if request, err := op.decode(c.Body); err == nil {
				return t.requestSlots(op, request)
			}
		}
	}
	return s, false
}

// TouchedSlots is like Type.TouchedSlots, for a call of any type.
func (r *Registry) TouchedSlots(c Call) (s SlotRange, ok bool) {
	if t := r.byID[c.Type]; t != nil {
		return t.TouchedSlots(c)
	}
	return s, false
}

// Forwardable reports whether the frame may be forwarded unchanged to another shard when its call has moved. That is true if
// the frame has a single call and comes from a one-shot client, because a split copies such a client's record to both shards.
func (f *Frame) Forwardable() bool { return len(f.Calls) == 1 && isOneShot(&f.Client) }

// redirect turns the rejection of a forwardable frame into a Moved result if the call's slot has moved. A rejection
// promises that the frame was never executed, but only the shard that owns the slot can know that: another attempt may
// have been executed there since the split.
func (m *Machine) redirect(f *Frame, out *FrameOutcome) {
	impliesNotExecuted := out.Code == Expired || out.Code == Exhausted
	if !impliesNotExecuted || !f.Forwardable() {
		return
	}

	owned := m.applied.LastSplit.Slots()
	if s, ok := m.reg.TouchedSlots(f.Calls[0]); ok && !owned.Has(s.First) {
		out.Code = OK
		out.Message = ""
		out.Results = []Result{{Code: Moved, Body: fmt.Appendf(nil, movedFormat, s.First, s.Last)}}
	}
}
