package queues

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

const (
	maxHeadlineBytes = 160 // the maximum length of a headline
	topErrors        = 5
	maxWorkers       = 200
	// maxScans limits the ListTasks calls per page load. Each call examines a limited number of tasks, and may find no match.
	maxScans = 10
)

// filter lists the form fields that select tasks, both in task lists and in bulk jobs.
var filter = form.Fields{
	{Name: "state", Label: "State"},
	{Name: "type", Label: "Type"},
	{Name: "error_contains", Label: "Error contains"},
	{Name: "group", Label: "Group"},
	{Name: "fairness_key", Label: "Fairness key"},
	{Name: "created_after", Label: "Created after (UTC)"},
	{Name: "created_before", Label: "Created before (UTC)"},
}

type taskList struct {
	*pb.ListTasksResponse
	Queue  *pb.Queue
	Filter form.Fields
}

func listTasks(r *page.Request) (any, error) {
	req := &pb.ListTasksRequest{
		Queue: r.Text("queue"), PageSize: pageSize, PageToken: r.Get("cursor"), NewestFirst: r.Get("order") != "oldest", OmitPayload: true,
	}
	if err := filter.Read(r, req); err != nil {
		return nil, err
	}

	d := &taskList{Filter: filter}
	loadRequiredQueue(r, &d.Queue)

	r.Go("the tasks", func(ctx context.Context) error {
		for range maxScans {
			list, err := pb.NewQueuesClient(r.Conn).ListTasks(ctx, req)
			if err != nil {
				return err
			}

			d.ListTasksResponse = list
			req.PageToken = list.NextPageToken
			r.Expensive = r.Expensive || (len(list.Tasks) < pageSize && req.PageToken != "") // the call reached its scan limit
			if len(list.Tasks) > 0 || req.PageToken == "" || time.Since(r.Now) > page.LoadTimeout/2 {
				break
			}
		}
		return nil
	})

	return d, r.Wait()
}

// headline returns the beginning of the first line of an error.
func headline(text string) string {
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return strings.ToValidUTF8(line[:min(len(line), maxHeadlineBytes)], "")
}

// Errors returns a chart of the errors that occur more than once on this page. Each bar links to the tasks with that error.
func (d *taskList) Errors(p *page.Page) chart.Bars {
	counts := map[string]float64{}
	for _, t := range d.Tasks {
		counts[headline(t.Error)]++
	}

	var bars []chart.Bar
	for text, n := range counts {
		if text != "" && n > 1 && text != p.Get("error_contains") {
			bars = append(bars, chart.Bar{Label: text, URL: p.With("error_contains", text), Value: n})
		}
	}

	slices.SortFunc(bars, func(a, b chart.Bar) int { return cmp.Or(cmp.Compare(b.Value, a.Value), cmp.Compare(a.Label, b.Label)) })
	return chart.Bars{Title: "Frequent errors on this page", Bars: bars[:min(len(bars), topErrors)]}
}

// worker summarizes the leases that one worker holds. Workers do not register, so idle workers are not listed.
type worker struct {
	Name    string
	Tasks   int
	Longest *pb.Task
	Since   time.Time // when Longest was leased
}

type workerList struct {
	Queue   *pb.Queue
	Workers []*worker
	Partial bool
}

func showWorkers(r *page.Request) (any, error) {
	d := &workerList{}
	loadRequiredQueue(r, &d.Queue)

	r.GoRequired(func(ctx context.Context) error {
		list, err := pb.NewQueuesClient(r.Conn).ListTasks(ctx, &pb.ListTasksRequest{Queue: r.Text("queue"), State: "running", PageSize: sampleSize, OmitPayload: true})
		r.Expensive = len(list.GetTasks()) > maxWorkers
		all := workersOf(list.GetTasks())
		d.Workers, d.Partial = all[:min(len(all), maxWorkers)], len(all) > maxWorkers || list.GetNextPageToken() != ""
		return err
	})
	return d, r.Wait()
}

// workersOf returns the workers of running tasks, sorted by longest-running attempt first.
func workersOf(running []*pb.Task) []*worker {
	byName := map[string]*worker{}
	for _, t := range running {
		w := cmp.Or(byName[t.WorkerId], &worker{Name: t.WorkerId})
		byName[w.Name] = w
		w.Tasks++

		var leased time.Time
		for _, x := range t.Timeline {
			if x.Event == "leased" {
				leased = x.At.AsTime()
			}
		}

		if w.Longest == nil || leased.Before(w.Since) {
			w.Longest = t
			w.Since = leased
		}
	}

	return slices.SortedFunc(maps.Values(byName), func(a, b *worker) int { return cmp.Or(a.Since.Compare(b.Since), cmp.Compare(a.Name, b.Name)) })
}
