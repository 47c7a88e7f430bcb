package queues

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Metrics that count task events.
const (
	queueEventsMetric = "holdfast_queue_events_total"      // per queue, but only for the largest queues
	allEventsMetric   = "holdfast_queue_node_events_total" // per node, over all queues
)

// sortKeys maps each value of the "sort" parameter to the function that returns a queue's sort key. Queues are sorted in descending order.
var sortKeys = map[string]func(*pb.Queue) float64{
	"backlog": func(q *pb.Queue) float64 { return float64(q.Backlog) },
	"oldest":  (*pb.Queue).GetOldestReadySeconds,
	"failing": func(q *pb.Queue) float64 { return q.Rates.Failed },
	"dead":    func(q *pb.Queue) float64 { return float64(q.Depth.Dead) },
}

type queueList struct {
	*pb.ListQueuesResponse
	Ranked  int // the number of queues that were fetched for sorting
	Charts  *graph.Charts
	Partial bool // the charts have only the largest queues
}

func listQueues(r *page.Request) (any, error) {
	events := queueEventsMetric
	if r.Principal.MayAll(access.Read, access.Queues, "") {
		events = allEventsMetric
	}

	d := &queueList{Charts: graph.Draw(r, charts(events)...), Partial: events == queueEventsMetric}
	req, rank := &pb.ListQueuesRequest{Prefix: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}, sortKeys[r.Get("sort")]
	if rank != nil {
		req.PageSize = sampleSize
	}

	r.GoRequired(page.Into(&d.ListQueuesResponse, pb.NewQueuesClient(r.Conn).ListQueues, req))

	if err := r.Wait(); err != nil || rank == nil {
		return d, err
	}

	slices.SortStableFunc(d.Queues, func(a, b *pb.Queue) int { return cmp.Compare(rank(b), rank(a)) })
	d.Ranked = len(d.Queues)
	d.Queues = d.Queues[:min(len(d.Queues), pageSize)]
	r.Expensive = d.Ranked > pageSize
	return d, nil
}

func charts(eventMetric string, where ...string) []graph.Chart {
	states := []string{"state=waiting", "state=scheduled", "state=ready", "state=running", "state=retrying", "state=dead"}
	events := []string{"event=enqueued", "event=completed", "event=failed", "event=lease_expired"}
	return []graph.Chart{
		{Title: "Tasks by state", Query: &graph.Query{Metric: "holdfast_queue_tasks", By: "state", Where: append(states, where...)}},
		{Title: "Events per second", Query: &graph.Query{Metric: eventMetric, By: "event", Where: append(events, where...)}},
	}
}

// loadRequiredQueue fetches the queue in the "queue" parameter in the background, and stores it in *to. If that fails, the page shows an error.
func loadRequiredQueue(r *page.Request, to **pb.Queue) {
	r.Title = cmp.Or(r.Text("queue"), r.Title)
	r.GoRequired(page.Into(to, pb.NewQueuesClient(r.Conn).GetQueue, &pb.QueueRequest{Queue: r.Text("queue")}))
}

type queueView struct {
	Queue  *pb.Queue
	Charts *graph.Charts
}

func showQueue(r *page.Request) (any, error) {
	queueFilter := "queue=" + r.Text("queue")
	d := &queueView{Charts: graph.Draw(r, append(charts(queueEventsMetric, queueFilter), graph.Chart{
		Title: "Wait of the oldest ready task", Format: graph.Seconds,
		Query: &graph.Query{Metric: "holdfast_queue_oldest_seconds", Where: []string{queueFilter}, Max: true},
	})...)}

	loadRequiredQueue(r, &d.Queue)
	return d, r.Wait()
}

// Priorities returns a bar chart of the number of ready tasks at each priority.
func (d *queueView) Priorities() chart.Bars {
	c := chart.Bars{Title: "Ready tasks by priority, most urgent first"}
	for _, p := range slices.Sorted(maps.Keys(d.Queue.ReadyByPriority)) {
		c.Bars = append(c.Bars, chart.Bar{Label: fmt.Sprint("Priority ", p), Value: float64(d.Queue.ReadyByPriority[p])})
	}
	return c
}

func pause(r *page.Request) (page.Done, error) {
	req := &pb.PauseRequest{Queue: r.Text("queue"), Type: r.Text("type")}
	_, err := pb.NewQueuesClient(r.Conn).Pause(r.Context(), req)
	return pauseOutcome(req, "Paused ", "pause", "resume"), err
}

func resume(r *page.Request) (page.Done, error) {
	req := &pb.PauseRequest{Queue: r.Text("queue"), Type: r.Text("type")}
	_, err := pb.NewQueuesClient(r.Conn).Resume(r.Context(), req)
	return pauseOutcome(req, "Resumed ", "resume", "pause"), err
}

// pauseOutcome returns the outcome of pausing or resuming a queue. Its undo form submits the opposite verb.
func pauseOutcome(req *pb.PauseRequest, message, verb, opposite string) page.Done {
	if req.Type != "" {
		message += "the type " + req.Type + " in "
	}

	return page.Done{
		Message: message + req.Queue, Command: form.Command("queue "+verb, form.Fields{{Name: "type"}}.Flags(req), req.Queue),
		Undo: &page.Form{Path: "queue-" + opposite, Values: url.Values{"queue": {req.Queue}, "type": {req.Type}}},
	}
}
