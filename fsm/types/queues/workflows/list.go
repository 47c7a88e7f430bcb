package workflows

import (
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Once list has examined this many rows or bytes, it ends the page of results at the next boundary between hash slots.
const maxExamined, maxExaminedBytes = 5000, 8 << 20

// StateOf returns the state of a workflow whose tasks have the given states. NONE stands for any unfinished state.
func StateOf(w *pb.Workflow, stateOf func(*pb.Member) pb.State) string {
	result := "completed"
	for _, m := range w.Members {
		switch s := stateOf(m); {
		case s < pb.State_COMPLETED:
			return "running"
		case s > pb.State_COMPLETED && w.Cancelled:
			result = "cancelled"
		case s > pb.State_COMPLETED:
			result = "failed"
		}
	}
	return result
}

func list(v *fsm.View, req *pb.ListWorkflows) (*pb.WorkflowList, error) {
	const slotBytes = 2
	resp := &pb.WorkflowList{}
	examined := 0

	bytes := 0
	lastSlot := ""
	err := table.Each(v, string(req.After), func(key string, w *pb.Workflow) bool {
		// The cursor contains only the slot number, which sorts before all rows of that slot and reveals no workflow id.
		if slot := key[:slotBytes]; slot != lastSlot && (examined >= maxExamined || bytes >= maxExaminedBytes) {
			resp.Next = []byte(slot)
			return false
		}

		examined, bytes, lastSlot = examined+1, bytes+w.SizeVT(), key[:slotBytes]
		if id := w.Ref.GetId(); !strings.HasPrefix(id, req.Prefix) || !pattern.Allows(req.Within, id) {
			return true
		}

		if s := summaryOf(key, w); req.State == "" || req.State == s.State {
			resp.Workflows = append(resp.Workflows, s)
		}
		if len(resp.Workflows) >= int(max(req.Limit, 1)) {
			resp.Next = []byte(key)
		}
		return resp.Next == nil
	})

	return resp, err
}

func summaryOf(key string, w *pb.Workflow) *pb.WorkflowSummary {
	s := &pb.WorkflowSummary{
		Key: []byte(key), Id: w.Ref.GetId(), State: StateOf(w, (*pb.Member).GetState), CreatedAt: w.CreatedAt, Tasks: uint32(len(w.Members)),
	}
	for _, m := range w.Members {
		if m.State == pb.State_COMPLETED {
			s.Completed++
		}
	}
	return s
}
