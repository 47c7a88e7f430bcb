package queues

import (
	"context"
	"fmt"
	"iter"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// WorkflowState is the state of a workflow.
type WorkflowState string

// The states of workflows.
const (
	WorkflowRunning   WorkflowState = "running"   // at least one task is unfinished
	WorkflowCompleted WorkflowState = "completed" // all tasks are completed
	WorkflowFailed    WorkflowState = "failed"    // all tasks are finished, but not all are completed
	WorkflowCancelled WorkflowState = "cancelled"
)

// Workflow is a set of tasks that depend on each other. It is kept for a week after it finishes.
type Workflow struct {
	ID        string
	State     WorkflowState
	Tasks     []WorkflowTask
	CreatedAt time.Time
	// Existed reports that SubmitWorkflow found the workflow, and enqueued nothing.
	Existed bool
}

// WorkflowTask is a task of a workflow. [Service.Get] returns its details.
type WorkflowTask struct {
	ID        string
	Name      string
	Queue     string
	State     State
	DependsOn []string
}

// WorkflowSummary is the short form of a workflow in a list. It can lag slightly behind the tasks.
type WorkflowSummary struct {
	ID    string
	State WorkflowState
	// Tasks is the total number of tasks, and Completed the number of completed ones.
	Tasks     int
	Completed int
	CreatedAt time.Time
}

// SubmitWorkflow atomically enqueues all tasks of a workflow: at most 1,000 tasks and 384 KiB, in any order. Each task needs a
// Name and a Queue, and refers to others by name in [EnqueueOptions.DependsOn]. The caller chooses the id. If a workflow with this id
// and the same tasks exists, SubmitWorkflow returns it, so it is safe to repeat the call.
func (s *Service) SubmitWorkflow(ctx context.Context, id string, tasks []NewTask) (*Workflow, error) {
	tasks = withTraceContext(tasks, s.traceContext(ctx))
	return workflowResult(s.workflows().Submit(ctx, &queuespb.SubmitRequest{WorkflowId: id, Tasks: convertAll(tasks, NewTask.proto)}))
}

// GetWorkflow returns a workflow with the states of its tasks.
func (s *Service) GetWorkflow(ctx context.Context, id string) (*Workflow, error) {
	return workflowResult(s.workflows().GetWorkflow(ctx, &queuespb.WorkflowRequest{WorkflowId: id}))
}

// ListWorkflowsOptions selects the workflows that match all fields that are set.
type ListWorkflowsOptions struct {
	// Prefix selects the workflows whose ids begin with it.
	Prefix string
	State  WorkflowState
}

// ListWorkflows yields workflows, in no particular order.
func (s *Service) ListWorkflows(ctx context.Context, opts *ListWorkflowsOptions) iter.Seq2[*WorkflowSummary, error] {
	o := orZero(opts)
	return conn.Convert(conn.Pages("", func(token string) ([]*queuespb.WorkflowSummary, string, error) {
		req := &queuespb.ListWorkflowsRequest{Prefix: o.Prefix, State: string(o.State), PageToken: token}
		resp, err := s.workflows().ListWorkflows(ctx, req)
		return resp.GetWorkflows(), resp.GetNextPageToken(), err
	}), workflowSummaryOf)
}

// CancelWorkflow cancels the unfinished tasks of a workflow. None of its tasks can be retried afterwards.
func (s *Service) CancelWorkflow(ctx context.Context, id string) (*Workflow, error) {
	return workflowResult(s.workflows().CancelWorkflow(ctx, &queuespb.WorkflowRequest{WorkflowId: id}))
}

// GetDependency returns a dependency of t with its result, or a client.ErrNotFound if t has no such dependency. It calls the cluster
// only if the result was too large to be included in t.
func (s *Service) GetDependency(ctx context.Context, t *Task, nameOrID string) (*Dependency, error) {
	for _, d := range t.Dependencies {
		if d.Name != nameOrID && d.ID != nameOrID {
			continue
		}
		if !d.ResultOmitted {
			return new(d), nil
		}

		resp, err := s.workflows().GetDependency(ctx, &queuespb.DependencyRequest{TaskId: t.ID, DependencyId: d.ID})
		if err != nil {
			return nil, err
		}
		return new(dependencyOf(resp)), nil
	}
	return nil, fmt.Errorf("%w: task %s does not depend on %q", conn.ErrNotFound, t.ID, nameOrID)
}

func (s *Service) workflows() queuespb.WorkflowsClient {
	return queuespb.NewWorkflowsClient(s.c.Retrying())
}

func workflowResult(w *queuespb.Workflow, err error) (*Workflow, error) {
	if err != nil {
		return nil, err
	}
	return &Workflow{
		ID:        w.WorkflowId,
		State:     WorkflowState(w.State),
		Tasks:     convertAll(w.Tasks, workflowTaskOf),
		CreatedAt: conn.TimeOf(w.CreatedAt),
		Existed:   w.Existed,
	}, nil
}

func workflowTaskOf(t *queuespb.WorkflowTask) WorkflowTask {
	return WorkflowTask{ID: t.TaskId, Name: t.Name, Queue: t.Queue, State: State(t.State), DependsOn: t.DependsOn}
}

func workflowSummaryOf(w *queuespb.WorkflowSummary) *WorkflowSummary {
	return &WorkflowSummary{
		ID:        w.WorkflowId,
		State:     WorkflowState(w.State),
		Tasks:     int(w.Tasks),
		Completed: int(w.Completed),
		CreatedAt: conn.TimeOf(w.CreatedAt),
	}
}
