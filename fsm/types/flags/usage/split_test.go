package usage

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestCallSlotsReturnsSlotExceptForWholeShardOps(t *testing.T) {
	slot := routing.Slot("shop/default")
	event := &pb.UnitEvent{Slot: new(uint32(slot))}
	requests := map[uint8]any{
		OpReport: &pb.UsageReport{Project: "shop"}, OpUsage: &pb.UsageQuery{Project: "shop"},
		OpExpose: event, OpConvert: event, OpDrop: &pb.ExperimentRun{}, OpTotals: &pb.ExperimentRun{},
	}

	for _, op := range Type().Ops {
		want := op.Number != OpDrop && op.Number != OpTotals
		if got, ok := Type().CallSlots(op.Number, requests[op.Number]); ok != want || (ok && got != fsm.OneSlot(slot)) {
			t.Errorf("%s: got %v, %v; want slot %d, %v", op.Name, got, ok, slot, want)
		}
	}
}
