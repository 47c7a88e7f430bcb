package queues

import (
	"context"
	"fmt"
	"iter"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Workflow is a set of tasks that depend on each other. workflows.proto describes its fields.
type Workflow = pb.Workflow

func (q *Queues) workflows() pb.WorkflowsClient { return pb.NewWorkflowsClient(q.c.Retrying()) }

// Submit atomically enqueues all tasks of a workflow. Each task needs a Name and a Queue. If a workflow with this id and the
// same tasks exists, Submit returns it.
func (q *Queues) Submit(ctx context.Context, id string, tasks []NewTask) (*Workflow, error) {
	tasks = withTraceContext(tasks, q.traceContext(ctx))
	return q.workflows().Submit(ctx, &pb.SubmitRequest{WorkflowId: id, Tasks: tasksToProto(tasks)})
}

// Workflow returns a workflow with the states of its tasks.
func (q *Queues) Workflow(ctx context.Context, id string) (*Workflow, error) {
	return q.workflows().GetWorkflow(ctx, &pb.WorkflowRequest{WorkflowId: id})
}

// WorkflowSummary is the short form of a workflow that Workflows yields.
type WorkflowSummary = pb.WorkflowSummary

// Workflows yields the workflows whose ids begin with prefix, in no particular order. state is running, completed, failed or
// cancelled, or empty for all. It stops after the first error.
func (q *Queues) Workflows(ctx context.Context, prefix, state string) iter.Seq2[*WorkflowSummary, error] {
	return conn.Pages("", func(token string) ([]*WorkflowSummary, string, error) {
		resp, err := q.workflows().ListWorkflows(ctx, &pb.ListWorkflowsRequest{Prefix: prefix, State: state, PageToken: token})
		return resp.GetWorkflows(), resp.GetNextPageToken(), err
	})
}

// CancelWorkflow cancels the unfinished tasks of a workflow.
func (q *Queues) CancelWorkflow(ctx context.Context, id string) (*Workflow, error) {
	return q.workflows().CancelWorkflow(ctx, &pb.WorkflowRequest{WorkflowId: id})
}

// Dependency returns a dependency of t with its result. It queries the cluster only if the result was too large to be included in t.
func (q *Queues) Dependency(ctx context.Context, t *Task, nameOrID string) (*Dependency, error) {
	for _, d := range t.Dependencies {
		if d.Name != nameOrID && d.TaskId != nameOrID {
			continue
		}
		if !d.ResultOmitted {
			return d, nil
		}
		return q.workflows().GetDependency(ctx, &pb.DependencyRequest{TaskId: t.ID, DependencyId: d.TaskId})
	}
	return nil, fmt.Errorf("%w: task %s does not depend on %q", conn.ErrNotFound, t.ID, nameOrID)
}
