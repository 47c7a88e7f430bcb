package queues

import (
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// taskActions maps each action of the job API to its button label and the explanation on its confirmation page.
var taskActions = map[string]struct{ verb, effect string }{
	"retry":  {"Retry", "A retried task is due now, even if it was scheduled for later. A finished one gets all its attempts again."},
	"cancel": {"Cancel", "A cancelled task does not start, and cannot be completed if it is running. Tasks that depend on it can fail."},
	"delete": {"Discard", "A discarded task is deleted with its payload and timeline. This cannot be undone."},
}

func jobRequest(r *page.Request) (*pb.JobRequest, error) {
	req := &pb.JobRequest{Queue: r.Text("queue"), Action: r.Get("do"), All: true} // All is safe, because the user confirms the task count
	if _, ok := taskActions[req.Action]; !ok {
		return nil, page.Invalidf("the action must be retry, cancel or delete")
	}
	return req, filter.Read(r, req)
}

func jobCommand(req *pb.JobRequest) string {
	flags := filter.Flags(req)
	if len(flags) == 0 {
		flags = []string{"--all"}
	}
	return form.Command("queue job start", flags, req.Queue, req.Action)
}

func planJob(r *page.Request) (page.Plan, error) {
	req, err := jobRequest(r)
	if err != nil {
		return page.Plan{}, err
	}

	// Queues count their tasks only by state and type, so with any other filter the total is an upper bound.
	list, err := pb.NewQueuesClient(r.Conn).ListTasks(r.Context(), &pb.ListTasksRequest{Queue: req.Queue, State: req.State, Type: req.Type, PageSize: 1, OmitPayload: true})
	if err != nil {
		return page.Plan{}, err
	}

	count := page.Number(list.GetTotal())
	action := taskActions[req.Action]
	if req.Group != "" || req.FairnessKey != "" || req.ErrorContains != "" || req.CreatedAfter != nil || req.CreatedBefore != nil {
		count = "at most " + count
	}

	plan := page.Plan{Title: fmt.Sprintf("%s all matching tasks of %s", action.verb, req.Queue), Command: jobCommand(req), Button: action.verb + " the tasks"}
	for _, f := range filter {
		if value := r.Get(f.Name); value != "" {
			plan.Steps = append(plan.Steps, f.Label+": "+value)
		}
	}

	plan.Steps = append(plan.Steps, "Tasks that match now: "+count, action.effect, "The cluster does this as one job, which continues even if you close the page or a node fails.")
	// The user must type the queue's name to confirm. The only exception is a retry whose state filter excludes scheduled tasks,
	// which a retry would start early.
	if req.Action != "retry" || req.State == "" || req.State == "scheduled" {
		plan.Name = req.Queue
	}
	return plan, nil
}

func startJob(r *page.Request) (page.Done, error) {
	req, err := jobRequest(r)
	if err != nil {
		return page.Done{}, err
	}
	job, err := pb.NewQueuesClient(r.Conn).StartJob(r.Context(), req)
	return page.Done{Message: "Started job " + job.GetJobId(), Command: jobCommand(req), To: page.URL("job", "queue", req.Queue, "id", job.GetJobId())}, err
}

func showJob(r *page.Request) (any, error) {
	job, err := page.Load(r, pb.NewQueuesClient(r.Conn).GetJob, &pb.GetJobRequest{Queue: r.Text("queue"), JobId: r.Get("id")})
	if err != nil {
		return nil, err
	}
	if r.Title = fmt.Sprintf("Job %s: %s tasks of %s", job.JobId, taskActions[job.Action].verb, job.Queue); job.Done {
		r.Live = ""
	}
	return job, nil
}

func stopJob(r *page.Request) (page.Done, error) {
	req := &pb.GetJobRequest{Queue: r.Text("queue"), JobId: r.Get("id")}
	_, err := pb.NewQueuesClient(r.Conn).StopJob(r.Context(), req)
	return page.Done{Message: "Job " + req.JobId + " has ended. Its changes stay.", Command: form.Command("queue job stop", nil, req.Queue, req.JobId)}, err
}
