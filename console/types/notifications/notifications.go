// Package notifications is the console's section for notifications.
package notifications

import (
	"context"
	"embed"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/types/notifications"
)

//go:embed *.html
var templates embed.FS

// pageSize is the number of rows in a list. maxHits is the maximum number of templates in a search result.
const pageSize, maxHits = 50, 4

const attemptsMetric = "holdfast_notifications_attempts_total"

// Section returns the console pages and actions for notifications.
func Section() page.Section {
	return page.Section{
		Title: "Notifications", Area: notifications.Area, Templates: templates, Search: search,
		Funcs: map[string]any{"tone": badgeClass, "outcomes": outcomes},
		Views: []page.View{
			{Path: "notifications", Title: "Templates", Template: "notification-templates", Tab: true, Load: listTemplates},
			{Path: "notification-jobs", Title: "Jobs", Template: "notification-jobs", Tab: true, Live: page.EverySecond, Load: listJobs},
			{Path: "notification-log", Title: "A user's log", Template: "notification-log", Tab: true, Load: showLog},
			{Path: "notification-suppressions", Title: "Suppressions", Template: "notification-suppressions", Tab: true, Load: listSuppressions},
			graph.TrafficView("notification-traffic", "notification-traffic",
				graph.Chart{Title: "Messages sent per second", Query: &graph.Query{Metric: attemptsMetric, Where: []string{"outcome=sent"}, By: "channel"}},
				graph.Chart{Title: "Attempts per second", Query: &graph.Query{Metric: attemptsMetric, By: "outcome"}},
				graph.Chart{Title: "Deliveries given up per second", Query: &graph.Query{Metric: "holdfast_notifications_unsent_total", By: "reason"}},
			),
			{Path: "notification-template", Title: "Template", Template: "notification-template", Load: showTemplate},
			{Path: "notification-job", Title: "Job", Template: "notification-job", Live: page.EverySecond, Load: showJob},
			{Path: "notification-recipients", Title: "Recipients", Template: "notification-recipients", Load: listRecipients},
		},
		Actions: []page.Action{
			{Path: "notification-cancel", Plan: planCancel, Do: cancel},
			{Path: "notification-resend", Plan: planResend, Do: resend},
			{Path: "notification-suppress", Do: suppress},
			{Path: "notification-lift", Plan: planLift, Do: lift},
			{Path: "notification-erase", Plan: planErase, Do: erase},
		},
	}
}

func api(r *page.Request) pb.NotificationsClient { return pb.NewNotificationsClient(r.Conn) }

// badgeClass returns the CSS class of the badge for a delivery state or a job status.
func badgeClass(state string) string {
	switch state {
	case "failed":
		return "bad"
	case "unknown":
		return "warn"
	case "sent", "delivered", "read", "clicked", "completed":
		return "ok"
	}
	return ""
}

func listTemplates(r *page.Request) (any, error) {
	return page.Load(r, api(r).ListTemplates, &pb.ListTemplatesRequest{Prefix: r.Text("prefix"), PageSize: pageSize, PageToken: r.Get("cursor")})
}

func showTemplate(r *page.Request) (any, error) {
	var data struct {
		Template *pb.Template
		Stats    *pb.TemplateStats
	}

	id := r.Text("id")
	r.Title = "Template " + id

	r.Go("statistics", func(ctx context.Context) (err error) {
		data.Stats, err = api(r).Stats(ctx, &pb.TemplateStatsRequest{TemplateId: id})
		slices.Reverse(data.Stats.GetDays())
		return err
	})

	t, err := page.Load(r, api(r).GetTemplate, &pb.TemplateRequest{TemplateId: id})
	data.Template = t
	return data, err
}

func listJobs(r *page.Request) (any, error) {
	return page.Load(r, api(r).ListOpenJobs, &pb.ListOpenJobsRequest{PageSize: pageSize, PageToken: r.Get("cursor")})
}

func showJob(r *page.Request) (any, error) {
	return page.Load(r, api(r).Status, &pb.NotificationJobRequest{JobId: r.Get("id")})
}

func showLog(r *page.Request) (any, error) {
	if r.Text("user") == "" {
		return nil, nil
	}
	return page.Load(r, api(r).Log, &pb.RecipientPageRequest{UserId: r.Text("user"), PageSize: pageSize, PageToken: r.Get("cursor")})
}

// search returns the job whose id is text or, if there is none, the templates whose ids start with text.
func search(r *page.Request, text string) (hits []page.Hit, _ error) {
	if job, err := api(r).Status(r.Context(), &pb.NotificationJobRequest{JobId: text}); err == nil {
		return []page.Hit{{Kind: "Notification job", Title: job.JobId, URL: page.URL("notification-job", "id", job.JobId)}}, nil
	}

	found, err := api(r).ListTemplates(r.Context(), &pb.ListTemplatesRequest{Prefix: text, PageSize: maxHits})
	for _, t := range found.GetTemplates() {
		hits = append(hits, page.Hit{Kind: "Notification template", Title: t.TemplateId, URL: page.URL("notification-template", "id", t.TemplateId)})
	}
	return hits, page.IgnoreNotFound(err)
}

func planCancel(r *page.Request) (page.Plan, error) {
	job, err := api(r).Status(r.Context(), &pb.NotificationJobRequest{JobId: r.Get("id")})
	return page.Plan{
		Title: "Cancel this job of the template " + job.GetTemplateId(), Command: form.Command("notify cancel", nil, r.Get("id")), Button: "Cancel the job",
		Steps: []string{
			"No more of its messages are sent, not even as a fallback after a late bounce. Messages already in flight still arrive.",
			"A cancelled job cannot be started again.",
		},
	}, err
}

func cancel(r *page.Request) (page.Done, error) {
	job, err := api(r).CancelNotifications(r.Context(), &pb.NotificationJobRequest{JobId: r.Get("id")})
	return page.Done{Message: "The job is " + job.GetStatus()}, err
}

func planErase(r *page.Request) (page.Plan, error) {
	user := r.Text("user")
	return page.Plan{
		Title: "Erase the user " + user, Name: user, Command: form.Command("notify erase", nil, user), Button: "Erase",
		Steps: []string{"The profile, devices, notifications and inbox are deleted.", "The preferences are deleted too, so the user's opt-outs no longer apply."},
	}, nil
}

func erase(r *page.Request) (page.Done, error) {
	_, err := api(r).Erase(r.Context(), &pb.RecipientRequest{UserId: r.Text("user")})
	return page.Done{Message: "Erased " + r.Text("user")}, err
}
