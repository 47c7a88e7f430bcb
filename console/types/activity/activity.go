// Package activity is the console's section for activity events.
package activity

import (
	"context"
	"embed"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/types/activity"
)

//go:embed *.html
var templates embed.FS

const pageSize = 50

// Section returns the console section for activity events.
func Section() page.Section {
	return page.Section{
		Title: "Activity", Area: activity.Area, Templates: templates, Search: search,
		Funcs: map[string]any{"activityPages": projectPages},
		Views: []page.View{
			{Path: "activity", Title: "Projects", Template: "activity-projects", Tab: true, Load: listProjects},
			graph.TrafficView("activity-traffic", "activity-traffic",
				graph.Chart{Title: "Events per second", Query: &graph.Query{Metric: "holdfast_activity_events_total", By: "outcome"}},
				graph.Chart{Title: "Rejected batches per second", Query: &graph.Query{Metric: "holdfast_activity_refused_batches_total", By: "reason"}},
				graph.Chart{Title: "Bytes of new files per second", Query: &graph.Query{Metric: "holdfast_activity_written_bytes_total", By: "cause"}},
			),
			{Path: "activity-trend", Title: "Trend", Template: "activity-trend", Load: showTrend},
			{Path: "activity-funnel", Title: "Funnel", Template: "activity-funnel", Load: showFunnel},
			{Path: "activity-live", Title: "Live events", Template: "activity-live", Live: page.EverySecond, Load: showLive},
			{Path: "activity-person", Title: "Person", Template: "activity-person", Load: showPerson},
			{Path: "activity-project", Title: "Project", Template: "activity-project", Load: showProject},
		},
		Actions: []page.Action{{Path: "activity-erase", Plan: planErase, Do: erase}},
	}
}

// projectPages returns the paths and titles of the pages of a project.
func projectPages() [][2]string {
	return [][2]string{{"activity-trend", "Trend"}, {"activity-funnel", "Funnel"}, {"activity-live", "Live events"}, {"activity-project", "Settings and rejected events"}}
}

func api(r *page.Request) pb.ActivityClient { return pb.NewActivityClient(r.Conn) }

func listProjects(r *page.Request) (any, error) {
	return page.Load(r, api(r).ListProjects, &pb.ListActivityProjectsRequest{PageSize: pageSize, PageToken: r.Get("cursor")})
}

func showProject(r *page.Request) (any, error) {
	data := &struct {
		Project   *pb.ActivityProject
		Usage     *pb.ActivityUsage
		Deletions *pb.ActivityDeletions
		Rejected  []*pb.ActivityRejection
	}{}

	req := &pb.ActivityRequest{Project: r.Text("project")}
	r.Title = "Project " + req.Project

	r.Go("the usage", page.Into(&data.Usage, api(r).GetUsage, req))
	r.Go("the deletions", page.Into(&data.Deletions, api(r).GetDeletions, req))

	r.Go("the rejected events", func(ctx context.Context) error {
		rejected, err := api(r).ListRejected(ctx, req)
		data.Rejected = rejected.GetEvents()[:min(len(rejected.GetEvents()), pageSize)]
		return err
	})

	project, err := page.Load(r, api(r).GetProject, req)
	data.Project = project
	return data, err
}

func showLive(r *page.Request) (any, error) {
	r.Title = "Live events of " + r.Text("project")
	batch, err := page.Load(r, api(r).Stream, &pb.ActivityStreamRequest{Project: r.Text("project"), Cursor: pb.CursorRecent})
	events := batch.GetEvents()
	slices.Reverse(events)
	return events[:min(len(events), pageSize)], err
}

func showPerson(r *page.Request) (any, error) {
	r.Title = "Person " + r.Text("id")
	// Call the service directly, because a query may take longer than the timeout of page.Load.
	return api(r).GetPerson(r.Context(), &pb.ActivityPersonRequest{Project: r.Text("project"), Id: r.Text("id"), PageSize: 4 * pageSize, PageToken: r.Get("cursor")})
}

func search(r *page.Request, text string) ([]page.Hit, error) {
	project, err := api(r).GetProject(r.Context(), &pb.ActivityRequest{Project: text})
	if err != nil {
		return nil, page.IgnoreNotFound(err)
	}
	return []page.Hit{{Kind: "Activity project", Title: project.Project, URL: page.URL("activity-trend", "project", project.Project)}}, nil
}

func planErase(r *page.Request) (page.Plan, error) {
	id := r.Text("id")
	return page.Plan{
		Title: "Erase the person " + id, Name: id, Command: form.Command("activity forget", nil, r.Text("project"), id), Button: "Erase",
		Steps: []string{"No query returns their past events any more, including those that arrive late.", "The files follow with the next rewrite."},
	}, nil
}

func erase(r *page.Request) (page.Done, error) {
	_, err := api(r).ErasePerson(r.Context(), &pb.EraseActivityPersonRequest{Project: r.Text("project"), Id: r.Text("id")})
	return page.Done{Message: "Erased " + r.Text("id")}, err
}
