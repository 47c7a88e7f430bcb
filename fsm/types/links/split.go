package links

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// The child of a split gets a copy of all rows without a slot. With the head and the ring of changes, it continues the
// parent's ids and revisions. Counts are repaired later; see counts. Periods with an inherited id do not name
// their link, so both halves keep them.

// touches implements fsm.Type.Touches.
func touches(op uint8, request any) (fsm.Slots, bool) {
	switch q := request.(type) {
	case interface{ RoutingKey() string }:
		return slotsOf(q.RoutingKey())
	case interface{ GetAddress() *pb.Address }:
		return slotsOf(q.GetAddress().RoutingKey())
	case *pb.PeriodsQuery:
		return slotsOf(q.Ref.GetFirstCode())
	case *pb.Claim:
		if op == OpFence {
			return slotsOf(q.Pointer.GetRef().GetFirstCode())
		}
		return slotsOf(q.Code)
	case *pb.Insert:
		if alias := q.Link.GetShortCode(); alias != "" {
			return slotsOf(alias)
		}
		if q.Slots != nil {
			return fsm.Slots{First: uint16(q.Slots.First), Last: uint16(q.Slots.Last)}, true
		}
		return slotsOf(q.Drawn...)
	case *pb.RecordClicks:
		codes := make([]string, len(q.Links))
		for i, c := range q.Links {
			codes[i] = c.Ref.GetFirstCode()
		}
		return slotsOf(codes...)
	}

	return fsm.Slots{}, false
}

// slotsOf returns the smallest range with the slots of all codes, or false if there are none.
func slotsOf(codes ...string) (fsm.Slots, bool) {
	if len(codes) == 0 {
		return fsm.Slots{}, false
	}

	s := fsm.OneSlot(routing.Slot(codes[0]))
	for _, code := range codes[1:] {
		s = s.With(routing.Slot(code))
	}
	return s, true
}
