package queues

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func (e *Engine) workflowOps() []serve.Op {
	return []serve.Op{
		serve.OnAll(serve.Handled("Submit", 0, serve.Write, serve.Traffic, e.submit).ReplaysCommands(), submitNames),
		serve.On(serve.Handled("GetWorkflow", 0, serve.Read, serve.Traffic, e.getWorkflow), (*pb.WorkflowRequest).GetWorkflowId),
		serve.Handled("ListWorkflows", 0, serve.Read, serve.Traffic, e.listWorkflows).Filtered().Since(workflows.ListLevel),
		serve.On(serve.Handled("CancelWorkflow", 0, serve.Write, serve.DataChange, e.cancelWorkflow), (*pb.WorkflowRequest).GetWorkflowId),
		onTask[pb.DependencyRequest](serve.Handled("GetDependency", 0, serve.Read, serve.DataRead, e.getDependency)),
	}
}

func workflowRef(id string) *state.WorkflowRef {
	return &state.WorkflowRef{Slot: uint32(routing.Slot(id)), Id: id}
}

func (e *Engine) submit(ctx context.Context, req *pb.SubmitRequest) (*pb.Workflow, error) {
	w, err := newWorkflow(req, serve.Now(e.node))
	if err != nil {
		return nil, err
	}

	if err := e.checkSizeLevel("a workflow", proto.Size(req)); err != nil {
		return nil, err
	}
	if err := e.checkQuotas(ctx, w); err != nil {
		return nil, err
	}

	var outside []*state.Parent
	for _, m := range w.Members {
		if err := e.checkLevel(m.Task); err != nil {
			return nil, err
		}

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
	if err := e.doNamed(ctx, "workflow_id", req.WorkflowId, workflows.OpSubmit, w, submitted); err != nil {
		return nil, err
	}

	r, err := e.awaitWorkflow(ctx, req.WorkflowId, func(m *state.Member, current *state.TaskStates_Entry) bool { return m.Id != 0 && !current.GetHeld() })
	if err != nil {
		return nil, err
	}

	r.Existed = submitted.Existed
	return r, nil
}

func (e *Engine) cancelWorkflow(ctx context.Context, req *pb.WorkflowRequest) (*pb.Workflow, error) {
	canWithdraw := serve.AllHaveLevel(e.node, fsm.RulesLevel)
	if err := e.doNamed(ctx, "workflow_id", req.WorkflowId, workflows.OpCancel, workflowRef(req.WorkflowId), &state.Empty{}); err != nil {
		return nil, err
	}

	return e.awaitWorkflow(ctx, req.WorkflowId, func(m *state.Member, current *state.TaskStates_Entry) bool {
		// Also wait for the cancellation to reach tasks that had already finished without success. Until it does, a client could still
		// retry them.
		s := memberState(m, current)
		cannotBeRetried := s == state.State_COMPLETED || current.GetWithdrawn() || current.GetState() == state.State_NONE || !canWithdraw
		return s >= state.State_COMPLETED && cannotBeRetried
	})
}

// awaitWorkflow polls a workflow until reached returns true for all its tasks, and then returns the workflow. A submission or cancellation
// propagates to the tasks' shards asynchronously, so this wait ensures that the client's next request sees its effect.
func (e *Engine) awaitWorkflow(ctx context.Context, id string, reached func(*state.Member, *state.TaskStates_Entry) bool) (*pb.Workflow, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	backoff := sleep.Backoff{Min: 2 * time.Millisecond, Max: 250 * time.Millisecond}
	for backoff.Sleep(ctx) == nil {
		w, current, err := e.readWorkflow(ctx, id)
		if err == nil && !slices.ContainsFunc(w.Members, func(m *state.Member) bool { return !reached(m, current[m.Id]) }) {
			return workflowOf(w, current), nil
		}
	}
	return nil, fmt.Errorf("%w: the request is stored, but has not reached all queues yet: repeat it", fsm.ErrOutcomeUnknown)
}

func (e *Engine) getWorkflow(ctx context.Context, req *pb.WorkflowRequest) (*pb.Workflow, error) {
	w, current, err := e.readWorkflow(ctx, req.WorkflowId)
	if err != nil {
		return nil, err
	}
	return workflowOf(w, current), nil
}

// readWorkflow returns a workflow, and the current states of those of its tasks that have not completed.
func (e *Engine) readWorkflow(ctx context.Context, id string) (*state.Workflow, taskStates, error) {
	w := &state.Workflow{}
	if err := e.doNamed(ctx, "workflow_id", id, workflows.OpGet, workflowRef(id), w); err != nil {
		return nil, nil, err
	}

	var ids []uint64
	for _, m := range w.Members {
		if w.Started && m.State != state.State_COMPLETED {
			ids = append(ids, m.Id)
		}
	}

	current, err := e.statesOf(ctx, ids)
	return w, current, err
}

// memberState returns the task's current state if it is known, and otherwise the last state that was reported to the workflow.
func memberState(m *state.Member, current *state.TaskStates_Entry) state.State {
	return cmp.Or(current.GetState(), m.State, state.State_WAITING)
}

func workflowOf(w *state.Workflow, current taskStates) *pb.Workflow {
	resp := &pb.Workflow{
		WorkflowId: w.Ref.Id, CreatedAt: serve.Timestamp(fsm.Time(w.CreatedAt)), Tasks: make([]*pb.WorkflowTask, len(w.Members)),
		State: workflows.StateOf(w, func(m *state.Member) state.State { return memberState(m, current[m.Id]) }),
	}

	for _, m := range w.Members {
		t := &pb.WorkflowTask{Name: m.Name, Queue: m.Queue, State: stateName(memberState(m, current[m.Id]))}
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
		resp.Tasks[m.Position] = t
	}

	return resp
}

func (e *Engine) listWorkflows(ctx context.Context, req *pb.ListWorkflowsRequest) (*pb.ListWorkflowsResponse, error) {
	var c checker
	size, err := serve.PageSize(req.PageSize)
	c.Add(err)

	after, err := base64.RawURLEncoding.DecodeString(req.PageToken)
	if err != nil || len(after) > serve.MaxFieldBytes {
		c.Add(serve.ErrPageToken)
	}
	if !slices.Contains([]string{"", "running", "completed", "failed", "cancelled"}, req.State) {
		c.Failf("state %.40q: use running, completed, failed or cancelled", req.State)
	}

	query := &state.ListWorkflows{
		After: after, Limit: uint32(size), Prefix: c.Text("prefix", req.Prefix), State: req.State, Within: within(access.From(ctx), serve.Read),
	}
	if c.Err != nil {
		return nil, c.Err
	}

	page, err := e.workflowPage(ctx, query)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListWorkflowsResponse{NextPageToken: base64.RawURLEncoding.EncodeToString(page.Next)}
	for _, w := range page.Workflows {
		resp.Workflows = append(resp.Workflows, &pb.WorkflowSummary{
			WorkflowId: w.Id, State: w.State, CreatedAt: timestamp(w.CreatedAt), Tasks: w.Tasks, Completed: w.Completed,
		})
	}

	slices.SortFunc(resp.Workflows, func(a, b *pb.WorkflowSummary) int { return cmp.Compare(a.WorkflowId, b.WorkflowId) })
	return resp, nil
}

// workflowPage merges one page from each shard. The merged page ends at the lowest cursor that any shard returned, so no workflow
// is skipped.
func (e *Engine) workflowPage(ctx context.Context, query *state.ListWorkflows) (*state.WorkflowList, error) {
	page := &state.WorkflowList{}
	request := func([]byte) proto.Message { return query }
	err := EachPage(ctx, e.node, workflows.OpList, request, func(part *state.WorkflowList) []byte {
		if len(part.Next) > 0 && (page.Next == nil || bytes.Compare(part.Next, page.Next) < 0) {
			page.Next = part.Next
		}

		all := slices.DeleteFunc(append(page.Workflows, part.Workflows...), func(w *state.WorkflowSummary) bool {
			return page.Next != nil && bytes.Compare(w.Key, page.Next) > 0
		})

		slices.SortFunc(all, func(a, b *state.WorkflowSummary) int { return bytes.Compare(a.Key, b.Key) })
		if len(all) > int(query.Limit) {
			all = all[:query.Limit]
			page.Next = all[len(all)-1].Key
		}

		page.Workflows = all
		return nil
	})

	return page, err
}
