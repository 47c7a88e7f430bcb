package workflows

import (
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// A page ends with the slot in which this many rows or bytes have been examined.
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

func list(v *fsm.View, q *pb.ListWorkflows) (*pb.WorkflowList, error) {
	const slotBytes = 2
	r := &pb.WorkflowList{}
	examined := 0

	bytes := 0
	lastSlot := ""
	err := table.Each(v, string(q.After), func(key string, w *pb.Workflow) bool {
		// A slot without an id names no workflow, and comes before all rows of the slot.
		if slot := key[:slotBytes]; slot != lastSlot && (examined >= maxExamined || bytes >= maxExaminedBytes) {
			r.Next = []byte(slot)
			return false
		}

		examined, bytes, lastSlot = examined+1, bytes+w.SizeVT(), key[:slotBytes]
		if id := w.Ref.GetId(); !strings.HasPrefix(id, q.Prefix) || !pattern.Allows(q.Within, id) {
			return true
		}

		if s := summaryOf(key, w); q.State == "" || q.State == s.State {
			r.Workflows = append(r.Workflows, s)
		}
		if len(r.Workflows) >= int(max(q.Limit, 1)) {
			r.Next = []byte(key)
		}
		return r.Next == nil
	})

	return r, err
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
