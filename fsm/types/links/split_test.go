package links

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestTouchesReturnsSlotsOfEveryOperation(t *testing.T) {
	ref := &pb.Ref{FirstCode: "a"}
	renamed := &pb.Address{Code: "b", Ref: ref}
	claim := &pb.Claim{Code: "a", Pointer: &pb.Pointer{Ref: &pb.Ref{FirstCode: "b"}}}
	inSlot := map[uint8]any{
		OpInsert: &pb.Insert{Link: &pb.Link{ShortCode: "a"}}, OpEdit: &pb.Edit{Address: renamed}, OpAdmit: &pb.Admit{Address: renamed},
		OpRemove: renamed, OpLocate: renamed, OpDeleteStats: renamed, OpLookup: &pb.Address{Code: "a"},
		OpClaim: claim, OpRelease: claim, OpFence: &pb.Claim{Code: "b", Pointer: &pb.Pointer{Ref: ref}},
		OpRecord: &pb.RecordClicks{Links: []*pb.LinkClicks{{Ref: ref}}}, OpPeriods: &pb.PeriodsQuery{Ref: ref},
	}

	inShard := map[uint8]any{
		OpErase: &pb.Erase{}, OpBackfill: &pb.Backfill{}, OpChanges: &pb.ChangesQuery{}, OpScan: &pb.Scan{},
		OpReusable: &pb.Link{}, OpReusables: &pb.Terms{},
	}

	for _, op := range Type().Ops {
		if req := inShard[op.Number]; req != nil {
			if got, ok := touches(op.Number, req); ok {
				t.Errorf("%s touches %v, want the whole shard", op.Name, got)
			}
		} else if got, ok := touches(op.Number, inSlot[op.Number]); !ok || got != fsm.OneSlot(routing.Slot("a")) {
			t.Errorf("%s touches %v, want slot %d", op.Name, got, routing.Slot("a"))
		}
	}
}

func TestTotalsStayExactDuringRecount(t *testing.T) {
	const opSmallStep = 63
	typ := Type()
	typ.Ops = append(typ.Ops, message.Command(opSmallStep, "small_step", func(tx *fsm.Tx, req *pb.Backfill) (*pb.Backfill, error) {
		return req, repairCount(tx, allTerm, 2)
	}))

	c := messagetest.NewCluster(t, typ, 1)
	live := make(map[string]bool)
	random := rand.New(rand.NewPCG(1, 1))
	for step := range 200 {
		if step == 60 || step == 75 {
			c = c.Split()
		}

		code := fmt.Sprint(random.IntN(80))
		s := c.ShardAt(routing.Slot(code))
		if live[code] {
			must[pb.Outcome](t, s, OpRemove, &pb.Address{Code: code})
			delete(live, code)
		} else {
			mustInsert(t, s, &pb.Link{ShortCode: code, UserId: "alice"})
			live[code] = true
		}

		must[pb.Backfill](t, s, opSmallStep, &pb.Backfill{})
		if resp := must[pb.Scanned](t, s, OpScan, &pb.Scan{Limit: 100}); int(resp.Total) != len(resp.Links) || resp.Backfill {
			t.Fatalf("step %d: got a total of %d, want %d", step, resp.Total, len(resp.Links))
		}
	}

	for _, s := range c {
		if must[pb.Erased](t, s, OpErase, &pb.Erase{UserId: "alice"}); strings.Contains(s.Dump(), "alice") {
			t.Errorf("an erased user is still stored:\n%s", s.Dump())
		}
	}
}

func TestPeriodsWithoutSlotSurviveSplits(t *testing.T) {
	c := messagetest.NewCluster(t, Type(), 1)
	rolledUp := make([]uint32, maxRecentBytes)
	var all []*pb.Link
	for i := range 8 {
		all = append(all, mustInsert(t, c[0], &pb.Link{ShortCode: fmt.Sprint(i), Private: &pb.Private{StatsId: uint64(i + 1)}}))
		recordHourlyClicks(t, c[0], RefOf(all[i]), 2, rolledUp...)
	}

	c = c.Split().Split()
	for _, l := range all {
		recordHourlyClicks(t, c.ShardAt(homeSlot(l)), RefOf(l), 1, rolledUp...)
	}

	for _, cluster := range []messagetest.Cluster{c, c.Restore(1)} {
		for _, l := range all {
			checkClickSums(t, cluster.ShardAt(homeSlot(l)), RefOf(l), clickSums{Link: 3, AllTime: 3, InHours: 3})
		}
	}
}
