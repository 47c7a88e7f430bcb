package usage

import (
	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// callSlots implements fsm.Type.CallSlots.
func callSlots(_ uint8, request any) (fsm.SlotRange, bool) {
	switch req := request.(type) {
	case *pb.UnitEvent:
		return fsm.OneSlot(uint16(req.GetSlot())), req.Slot != nil
	case interface{ RoutingKey() string }:
		return fsm.OneSlot(routing.Slot(req.RoutingKey())), true
	}
	return fsm.SlotRange{}, false
}

// inherit implements fsm.Type.Inherit. The totals of a run stay with the parent. The child gets empty arms in the same
// order, because unit rows in the legacy format (see docs/operations/upgrade.md) refer to arms by index.
func inherit(key, value []byte) ([]byte, bool) {
	if key[0] != runs.Prefix {
		return value, true
	}

	run, err := runs.Decode(value)
	if err != nil {
		return value, true // the next read reports the corruption
	}

	run.Crossovers = 0
	for _, arm := range run.Arms {
		arm.Exposures = 0
		arm.Conversions = nil
	}

	inherited, err := run.MarshalVT()
	return inherited, err == nil
}
