package queues

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func (e *Engine) workflowOps() []serve.Op {
	return []serve.Op{
		serve.OnAll(serve.Handled("Submit", 0, serve.Write, serve.Traffic, e.submit), submitNames),
		serve.On(serve.Handled("GetWorkflow", 0, serve.Read, serve.Traffic, e.getWorkflow), (*pb.WorkflowRequest).GetWorkflowId),
		serve.On(serve.Handled("CancelWorkflow", 0, serve.Write, serve.DataChange, e.cancelWorkflow), (*pb.WorkflowRequest).GetWorkflowId),
		onTask[pb.DependencyRequest](serve.Handled("GetDependency", 0, serve.Read, serve.DataRead, e.getDependency)),
	}
}

func workflowRef(id string) *state.WorkflowRef {
	return &state.WorkflowRef{Slot: uint32(routing.Slot(id)), Id: id}
}

func (e *Engine) submit(ctx context.Context, q *pb.SubmitRequest) (*pb.Workflow, error) {
	w, err := newWorkflow(q)
	if err != nil {
		return nil, err
	}
	if err := e.checkQuotas(ctx, w); err != nil {
		return nil, err
	}
	var outside []*state.Parent
	for _, m := range w.Members {
		for _, p := range m.Parents {
			if p.Outside != nil {
				outside = append(outside, p.Outside)
			}
		}
	}
	if err := e.markUnknown(ctx, outside, false); err != nil {
		return nil, err
	}
	submitted := &state.Submitted{}
	if err := e.doNamed(ctx, q, "workflow_id", q.WorkflowId, workflows.OpSubmit, w, submitted); err != nil {
		return nil, err
	}
	r, err := e.awaitWorkflow(ctx, q.WorkflowId, func(m *state.Member, now *state.TaskStates_Entry) bool { return m.Id != 0 && !now.GetHeld() })
	if err != nil {
		return nil, err
	}
	r.Existed = submitted.Existed
	return r, nil
}

func (e *Engine) cancelWorkflow(ctx context.Context, q *pb.WorkflowRequest) (*pb.Workflow, error) {
	lasting := serve.AllHaveLevel(e.node, fsm.RulesLevel)
	if err := e.doNamed(ctx, q, "workflow_id", q.WorkflowId, workflows.OpCancel, workflowRef(q.WorkflowId), &state.Empty{}); err != nil {
		return nil, err
	}
	return e.awaitWorkflow(ctx, q.WorkflowId, func(m *state.Member, now *state.TaskStates_Entry) bool {
		// A task that had ended before is only safe from retries when it has heard of the cancellation.
		s := memberState(m, now)
		informed := s == state.State_COMPLETED || now.GetWithdrawn() || now.GetState() == state.State_NONE || !lasting
		return s >= state.State_COMPLETED && informed
	})
}

// awaitWorkflow returns a workflow when a command has reached all its tasks, so that the caller's next request sees the
// effect.
func (e *Engine) awaitWorkflow(ctx context.Context, id string, reached func(*state.Member, *state.TaskStates_Entry) bool) (*pb.Workflow, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	for delay := 2 * time.Millisecond; sleep.For(ctx, delay) == nil; delay = min(delay*3/2, 250*time.Millisecond) {
		w, now, err := e.readWorkflow(ctx, id)
		if err == nil && !slices.ContainsFunc(w.Members, func(m *state.Member) bool { return !reached(m, now[m.Id]) }) {
			return workflowOf(w, now), nil
		}
	}
	return nil, fmt.Errorf("%w: the request is stored, but has not reached all queues yet: repeat it", fsm.ErrOutcomeUnknown)
}

func (e *Engine) getWorkflow(ctx context.Context, q *pb.WorkflowRequest) (*pb.Workflow, error) {
	w, now, err := e.readWorkflow(ctx, q.WorkflowId)
	if err != nil {
		return nil, err
	}
	return workflowOf(w, now), nil
}

// readWorkflow returns a workflow, and the current states of its tasks that can still change.
func (e *Engine) readWorkflow(ctx context.Context, id string) (*state.Workflow, taskStates, error) {
	w := &state.Workflow{}
	if err := e.doNamed(ctx, nil, "workflow_id", id, workflows.OpGet, workflowRef(id), w); err != nil {
		return nil, nil, err
	}
	var ids []uint64
	for _, m := range w.Members {
		if w.Started && m.State != state.State_COMPLETED {
			ids = append(ids, m.Id)
		}
	}
	now, err := e.statesOf(ctx, ids)
	return w, now, err
}

// memberState prefers the task's own state to the last one that the workflow has heard of.
func memberState(m *state.Member, now *state.TaskStates_Entry) state.State {
	return cmp.Or(now.GetState(), m.State, state.State_WAITING)
}

func workflowOf(w *state.Workflow, now taskStates) *pb.Workflow {
	r := &pb.Workflow{
		WorkflowId: w.Ref.Id, State: "completed", CreatedAt: serve.Timestamp(fsm.Time(w.CreatedAt)), Tasks: make([]*pb.WorkflowTask, len(w.Members)),
	}
	for _, m := range w.Members {
		s := memberState(m, now[m.Id])
		if s < state.State_COMPLETED {
			r.State = "running"
		} else if s > state.State_COMPLETED && r.State != "running" {
			r.State = "failed"
		}
		t := &pb.WorkflowTask{Name: m.Name, Queue: m.Queue, State: stateName(s)}
		if m.Id != 0 {
			t.TaskId = pb.ID(m.Id).String()
		}
		for _, p := range m.Parents {
			name := w.Members[p.Member].Name
			if p.Outside != nil {
				name = pb.ID(p.Outside.Id).String()
			}
			t.DependsOn = append(t.DependsOn, name)
		}
		r.Tasks[m.Position] = t
	}
	if w.Cancelled && r.State == "failed" {
		r.State = "cancelled"
	}
	return r
}
