// Package queues is the console's section for queues, tasks, workflows and recurring tasks.
package queues

import (
	"embed"
	"html/template"
	"math"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const (
	pageSize = 50
	// sampleSize limits how many queues are read for sorting, and how many running tasks are read for grouping by worker.
	sampleSize     = 1000
	maxHitsPerKind = 5
)

// Section returns the console section for queues.
func Section() page.Section {
	return page.Section{
		Title: "Queues", Area: access.Queues, Templates: templates, Search: search,
		Funcs: template.FuncMap{
			"seconds": graph.Seconds, "states": statesOf, "tone": stateClass, "can": canApply, "headline": headline, "payload": payloadText,
			"words": strings.NewReplacer("_", " ").Replace, "settings": settings.Editor,
			"workflowStates": func() []string { return []string{"running", "completed", "failed", "cancelled"} },
			"rate":           func(v float64) string { return page.Short(math.Round(100*v) / 100) },
		},
		Views: []page.View{
			{Path: "queues", Title: "Queues", Template: "queues", Tab: true, Live: page.EverySecond, Shared: true, Load: listQueues},
			{Path: "schedules", Title: "Recurring tasks", Template: "schedules", Tab: true, Live: page.EverySecond, Load: listSchedules},
			{Path: "workflows", Title: "Workflows", Template: "workflows", Tab: true, Load: listWorkflows},
			{Path: "schedule", Title: "Recurring task", Template: "schedule", Live: page.EverySecond, Load: showSchedule},
			{Path: "queue", Title: "Queue", Template: "queue", Live: page.EverySecond, Shared: true, Load: showQueue},
			{Path: "queue-workers", Title: "Workers", Template: "workers", Live: page.EverySecond, Load: showWorkers},
			{Path: "queue-settings", Title: "Settings", Template: "settings", Load: showSettings},
			{Path: "tasks", Title: "Tasks", Template: "tasks", Live: page.EverySecond, Load: listTasks},
			{Path: "task", Title: "Task", Template: "task", Live: page.EverySecond, Load: showTask},
			{Path: "job", Title: "Job", Template: "job", Live: page.EverySecond, Shared: true, Load: showJob},
			{Path: "workflow", Title: "Workflow", Template: "workflow", Live: page.EverySecond, Shared: true, Load: showWorkflow},
		},
		Actions: []page.Action{
			{Path: "queue-pause", Do: pause},
			{Path: "queue-resume", Do: resume},
			{Path: "queue-configure", Plan: planConfigure, Do: configure},
			{Path: "queue-remove", Plan: planRemoveQueue, Do: removeQueue},
			{Path: "task-retry", Do: retryTask},
			{Path: "task-end-lease", Plan: planEndLease, Do: endLease},
			{Path: "task-cancel", Plan: planCancelTask, Do: cancelTask},
			{Path: "task-delete", Plan: planDeleteTask, Do: deleteTask},
			{Path: "job-start", Plan: planJob, Do: startJob},
			{Path: "job-stop", Do: stopJob},
			{Path: "workflow-cancel", Plan: planCancelWorkflow, Do: cancelWorkflow},
			{Path: "schedule-pause", Do: pauseSchedule},
			{Path: "schedule-resume", Do: resumeSchedule},
			{Path: "schedule-run", Do: runSchedule},
			{Path: "schedule-delete", Plan: planDeleteSchedule, Do: deleteSchedule},
		},
	}
}

// search finds tasks and workflows by id, and queues and recurring tasks by the beginning of their names.
func search(r *page.Request, text string) ([]page.Hit, error) {
	var (
		task      *pb.Task
		workflow  *pb.Workflow
		queues    *pb.ListQueuesResponse
		schedules *pb.ListSchedulesResponse
		hits      []page.Hit
	)

	if _, ok := pb.ParseID(text); ok {
		r.Go("tasks", page.IntoIfFound(&task, pb.NewTasksClient(r.Conn).GetTask, &pb.TaskRequest{TaskId: text, OmitPayload: true}))
	}

	loadWorkflow(r, text, &workflow)
	queuesReq := &pb.ListQueuesRequest{Prefix: text, PageSize: maxHitsPerKind}
	r.Go("queues", page.IntoIfFound(&queues, pb.NewQueuesClient(r.Conn).ListQueues, queuesReq))

	schedulesReq := &pb.ListSchedulesRequest{Prefix: text, PageSize: maxHitsPerKind}
	r.Go("recurring tasks", page.IntoIfFound(&schedules, pb.NewSchedulesClient(r.Conn).ListSchedules, schedulesReq))

	err := r.Wait()
	if task != nil {
		hits = append(hits, page.Hit{Kind: "Task", Title: text + " in " + task.Queue + ", " + task.State, URL: page.URL("task", "id", text)})
	}
	if workflow != nil {
		hits = append(hits, page.Hit{Kind: "Workflow", Title: text, URL: page.URL("workflow", "id", text)})
	}

	for _, q := range queues.GetQueues() {
		hits = append(hits, page.Hit{Kind: "Queue", Title: q.Queue, URL: page.URL("queue", "queue", q.Queue)})
	}

	for _, s := range schedules.GetSchedules() {
		hits = append(hits, page.Hit{Kind: "Recurring task", Title: s.Name, URL: page.URL("schedule", "name", s.Name)})
	}
	return hits, err
}
