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
	maxTaskReads = 10 // tasks loaded per tree
	maxBranches  = 25 // branches shown per task
)

// relative is a node in a task's dependency tree. Until the task is loaded, it has only the few fields, such as the id, that are
// known from the parent or child that refers to it.
type relative struct {
	*pb.Task
	Next []*relative // the task's parents in an ancestor tree, or its children in a descendant tree
	// Omitted counts the branches that are not in Next.
	Omitted int
	// Unread is true if the task was not loaded, so the tree may continue beyond this task.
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

// walk builds the dependency tree of t breadth-first, using next to list the neighbors of a task. It stops loading after
// maxTaskReads tasks or when page.LoadTimeout has passed. It also waits for the request's other calls.
func walk(r *page.Request, t *pb.Task, next func(*pb.Task) []*pb.Task) *relative {
	root := &relative{Task: t}
	visited := map[string]bool{}
	for generation := []*relative{root}; len(generation) > 0; {
		var nextGeneration []*relative
		for _, node := range generation {
			if node.Unread {
				continue
			}

			node.addBranches(next(node.Task))
			for _, neighbor := range node.Next {
				if !visited[neighbor.TaskId] && len(visited) < maxTaskReads && time.Since(r.Now) < page.LoadTimeout {
					visited[neighbor.TaskId], nextGeneration = true, append(nextGeneration, neighbor)
					neighbor.read(r)
				}
			}
		}

		_ = r.Wait() // Wait reports only errors from Request.GoRequired, which is not used here
		generation = nextGeneration
	}

	return root
}

// addBranches appends up to maxBranches tasks to x.Next, and counts the rest in x.Omitted.
func (x *relative) addBranches(tasks []*pb.Task) {
	for _, t := range tasks[:min(len(tasks), maxBranches)] {
		x.Next = append(x.Next, &relative{Task: t, Unread: true})
	}
	x.Omitted = len(tasks) - len(x.Next)
}

// read loads the task in the background. If the task no longer exists, x.Task is left unchanged.
func (x *relative) read(r *page.Request) {
	r.Go("task "+x.TaskId, func(ctx context.Context) error {
		t, err := pb.NewTasksClient(r.Conn).GetTask(ctx, &pb.TaskRequest{TaskId: x.TaskId, OmitPayload: true})
		err = page.IgnoreNotFound(err)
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

// childrenOf returns the tasks that depend on t. It also consults the workflow, because a completed task no longer records its
// dependents.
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

// Cause returns the root cause of the task's failure: the ancestor where the chain of failed tasks starts, or nil.
func (f *family) Cause() (cause *relative) {
	for x := f.Parents; (x.State == "failed" || x.State == "skipped") && len(x.Next) > 0; x = cause {
		cause = x.Next[0]
	}

	if cause == nil || cause.State == "completed" || canApply("cancel", cause.State) { // the failed ancestor has since been retried
		return nil
	}
	return cause
}

// loadWorkflow loads a workflow if it exists and the viewer may read it.
func loadWorkflow(r *page.Request, id string, to **pb.Workflow) {
	if id != "" && r.Principal.May(access.Read, access.Queues, id) {
		r.Go("the workflow", page.IntoIfFound(to, pb.NewWorkflowsClient(r.Conn).GetWorkflow, &pb.WorkflowRequest{WorkflowId: id}))
	}
}

func listWorkflows(r *page.Request) (any, error) {
	request := &pb.ListWorkflowsRequest{Prefix: r.Get("q"), State: r.Get("state"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, pb.NewWorkflowsClient(r.Conn).ListWorkflows, request)
}

func showWorkflow(r *page.Request) (any, error) {
	r.Title = "Workflow " + r.Text("id")

	return page.Load(r, pb.NewWorkflowsClient(r.Conn).GetWorkflow, &pb.WorkflowRequest{WorkflowId: r.Text("id")})
}

func planCancelWorkflow(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title: "Cancel the workflow " + r.Text("id"), Steps: []string{"All its unfinished tasks are cancelled.", taskActions["cancel"].effect},
		Command: form.Command("queue workflow cancel", nil, r.Text("id")), Button: "Cancel the workflow",
	}, nil
}

func cancelWorkflow(r *page.Request) (page.Done, error) {
	_, err := pb.NewWorkflowsClient(r.Conn).CancelWorkflow(r.Context(), &pb.WorkflowRequest{WorkflowId: r.Text("id")})
	return page.Done{Message: "Cancelled the workflow " + r.Text("id")}, err
}
