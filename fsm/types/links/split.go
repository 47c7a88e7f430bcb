package links

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// In a split, the child shard gets a copy of every row without a hash slot, including the head row and the ring of changes, so
// the child continues the parent's ids and revisions. Counts are repaired lazily; see counts.go. Periods with an inherited
// stats id do not identify their link, so both shards keep them.

// touches implements fsm.Type.CallSlots.
func touches(op uint8, request any) (fsm.SlotRange, bool) {
	switch req := request.(type) {
	case interface{ RoutingKey() string }:
		return slotsOf(req.RoutingKey())
	case interface{ GetAddress() *pb.Address }:
		return slotsOf(req.GetAddress().RoutingKey())
	case *pb.PeriodsQuery:
		return slotsOf(req.Ref.GetFirstCode())
	case *pb.Claim:
		if op == OpFence {
			return slotsOf(req.Pointer.GetRef().GetFirstCode())
		}
		return slotsOf(req.Code)
	case *pb.Insert:
		if alias := req.Link.GetShortCode(); alias != "" {
			return slotsOf(alias)
		}
		if req.Slots != nil {
			return fsm.SlotRange{First: uint16(req.Slots.First), Last: uint16(req.Slots.Last)}, true
		}
		return slotsOf(req.Drawn...)
	case *pb.RecordClicks:
		return fsm.SlotsOf(req.Links, func(c *pb.LinkClicks) uint16 { return routing.Slot(c.Ref.GetFirstCode()) })
	}

	return fsm.SlotRange{}, false
}

// slotsOf returns the smallest range that covers the slots of all codes. It returns false if codes is empty.
func slotsOf(codes ...string) (fsm.SlotRange, bool) {
	return fsm.SlotsOf(codes, routing.Slot)
}
