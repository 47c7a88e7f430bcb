package queues

import (
	"cmp"
	"context"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

const (
	maxReads    = 10 // of relatives in each direction
	maxBranches = 25 // of a relative
)

// relative is a task in a dependency tree. Unless the task was loaded, it has only the fields known from its neighbor.
type relative struct {
	*pb.Task
	Next []*relative
	// Omitted counts the branches that are not in Next.
	Omitted int
	// Unread means that the tree may continue beyond this task.
	Unread bool
}

// family holds the ancestor tree and the descendant tree of one task.
type family struct {
	Parents, Children *relative
	workflow          *pb.Workflow
}

func familyOf(r *page.Request, t *pb.Task) *family {
	f := &family{}
	loadWorkflow(r, t.WorkflowId, &f.workflow)
	f.Parents = walk(r, t, parentsOf)
	f.Children = walk(r, t, f.childrenOf)
	return f
}

// walk reads the nearest relatives in one direction, a generation at a time. It also waits for the request's other calls.
func walk(r *page.Request, t *pb.Task, next func(*pb.Task) []*pb.Task) *relative {
	root := &relative{Task: t}
	read := map[string]bool{}
	for generation := []*relative{root}; len(generation) > 0; {
		var reading []*relative
		for _, x := range generation {
			if x.Unread {
				continue
			}

			x.branch(next(x.Task))
			for _, y := range x.Next {
				if !read[y.TaskId] && len(read) < maxReads && time.Since(r.Now) < page.Patience {
					read[y.TaskId], reading = true, append(reading, y)
					y.read(r)
				}
			}
		}

		_ = r.Wait() // only calls of Need fail
		generation = reading
	}

	return root
}

func (x *relative) branch(tasks []*pb.Task) {
	for _, t := range tasks[:min(len(tasks), maxBranches)] {
		x.Next = append(x.Next, &relative{Task: t, Unread: true})
	}
	x.Omitted = len(tasks) - len(x.Next)
}

func (x *relative) read(r *page.Request) {
	r.Go("task "+x.TaskId, func(ctx context.Context) error {
		t, err := pb.NewTasksClient(r.Conn).GetTask(ctx, &pb.TaskRequest{TaskId: x.TaskId, OmitPayload: true})
		err = page.UnlessAbsent(err)
		x.Task = cmp.Or(t, x.Task)
		x.Unread = err != nil
		return err
	})
}

// parentsOf returns the parents of a task, with failed parents first and completed parents last.
func parentsOf(t *pb.Task) []*pb.Task {
	var failed, unfinished, completed []*pb.Task
	for _, d := range t.Dependencies {
		switch p := (&pb.Task{TaskId: d.TaskId, Name: d.Name, State: d.State, Error: d.Error}); d.State {
		case "":
			unfinished = append(unfinished, p)
		case "completed":
			completed = append(completed, p)
		default:
			failed = append(failed, p)
		}
	}
	return slices.Concat(failed, unfinished, completed)
}

// childrenOf also consults the workflow, because a completed task no longer records its dependents.
func (f *family) childrenOf(t *pb.Task) (children []*pb.Task) {
	for _, m := range f.workflow.GetTasks() {
		if t.WorkflowId == f.workflow.WorkflowId && m.TaskId != "" && slices.Contains(m.DependsOn, t.Name) {
			children = append(children, &pb.Task{TaskId: m.TaskId, Name: m.Name, Queue: m.Queue, State: m.State})
		}
	}

	for _, id := range t.Dependents {
		if !slices.ContainsFunc(children, func(c *pb.Task) bool { return c.TaskId == id }) {
			children = append(children, &pb.Task{TaskId: id})
		}
	}
	return children
}

// Cause returns the first ancestor whose failure was passed on to the task, or nil.
func (f *family) Cause() (cause *relative) {
	for x := f.Parents; (x.State == "failed" || x.State == "skipped") && len(x.Next) > 0; x = cause {
		cause = x.Next[0]
	}

	if cause == nil || cause.State == "completed" || can("cancel", cause.State) { // it has been retried
		return nil
	}
	return cause
}

// loadWorkflow loads a workflow if it exists and the viewer may read it.
func loadWorkflow(r *page.Request, id string, to **pb.Workflow) {
	if id != "" && r.Principal.May(access.Read, access.Queues, id) {
		r.Go("the workflow", func(ctx context.Context) (err error) {
			*to, err = pb.NewWorkflowsClient(r.Conn).GetWorkflow(ctx, &pb.WorkflowRequest{WorkflowId: id})
			return page.UnlessAbsent(err)
		})
	}
}

func listWorkflows(r *page.Request) (any, error) {
	var list *pb.ListWorkflowsResponse
	r.Need(func(ctx context.Context) (err error) {
		request := &pb.ListWorkflowsRequest{Prefix: r.Get("q"), State: r.Get("state"), PageSize: pageSize, PageToken: r.Get("cursor")}
		list, err = pb.NewWorkflowsClient(r.Conn).ListWorkflows(ctx, request)
		return err
	})

	err := r.Wait()
	return list, err
}

func showWorkflow(r *page.Request) (any, error) {
	var w *pb.Workflow
	r.Title = "Workflow " + r.Text("id")

	r.Need(func(ctx context.Context) (err error) {
		w, err = pb.NewWorkflowsClient(r.Conn).GetWorkflow(ctx, &pb.WorkflowRequest{WorkflowId: r.Text("id")})
		return err
	})

	err := r.Wait()
	return w, err
}

func planCancelWorkflow(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title: "Cancel the workflow " + r.Text("id"), Steps: []string{"All its unfinished tasks are cancelled.", actions["cancel"].effect},
		Command: form.Command("queue workflow cancel", nil, r.Text("id")), Button: "Cancel the workflow",
	}, nil
}

func cancelWorkflow(r *page.Request) (page.Done, error) {
	_, err := pb.NewWorkflowsClient(r.Conn).CancelWorkflow(r.Context(), &pb.WorkflowRequest{WorkflowId: r.Text("id")})
	return page.Done{Message: "Cancelled the workflow " + r.Text("id")}, err
}
