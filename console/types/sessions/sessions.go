// Package sessions is the console's section for sessions.
//
// Every read of a session is written to the audit log, so the overview page shows only counts and risk signals.
package sessions

import (
	"context"
	"embed"
	"html/template"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const pageSize = 50

// Section returns the console section for sessions.
func Section() page.Section {
	return page.Section{
		Title: "Sessions", Area: access.Sessions, Templates: templates, Search: search,
		Funcs: template.FuncMap{
			"searchFields": searchFields.Inputs, "device": device, "seconds": form.Seconds,
			"words": strings.NewReplacer("step_up", "step-up", "_", " ").Replace,
		},
		Views: []page.View{
			{Path: "sessions", Title: "Overview", Template: "sessions", Tab: true, Live: page.EverySecond, Shared: true, Load: overview},
			{Path: "session-search", Title: "Find by filter", Template: "session-search", Tab: true, Load: loadSearch},
			{Path: "session-sweep", Title: "End by filter", Template: "session-sweep", Tab: true, Load: sweepForm},
			{Path: "session-policies", Title: "Policies", Template: "session-policies", Tab: true, Live: page.Catalog, Shared: true, Load: policies},
			{Path: "session-policy", Title: "Session policy", Template: "session-policy", Load: loadPolicyEditor},
			{Path: "session-user", Title: "User", Template: "session-user", Live: page.EverySecond, Load: loadUser},
			{Path: "session", Title: "Session", Template: "session", Live: page.EverySecond, Load: loadSession},
		},
		Actions: []page.Action{
			{Path: "session-end", Do: revokeSession}, {Path: "session-step-up", Do: requireStepUp}, {Path: "session-clear", Do: clearFlag},
			{Path: "session-end-user", Plan: planRevokeUser, Do: revokeUser}, {Path: "session-end-matching", Plan: planSweep, Do: sweep},
			{Path: "session-policy-save", Plan: planPolicy, Do: savePolicy},
		},
	}
}

type overviewData struct {
	Stats  *pb.SessionStats
	Total  float64
	Signs  *pb.ListSignsResponse
	Charts *graph.Charts
}

func overview(r *page.Request) (any, error) {
	r.Title = "Sessions"
	d := &overviewData{}

	if !r.Principal.MayAll(access.Read, access.Sessions, "") { // tenants can only look up their users
		r.Live = ""
		_, err := policies(r) // called only as an authorization check
		return d, err
	}

	d.Charts = graph.Draw(r,
		graph.Chart{Title: "Active sessions", Query: &graph.Query{Metric: "holdfast_sessions_active", By: "type"}},
		graph.Chart{Title: "Ended per second", Query: &graph.Query{Metric: "holdfast_sessions_ended_total", By: "reason"}},
	)

	r.Go("the counts", func(ctx context.Context) (err error) {
		d.Stats, err = pb.NewSessionsClient(r.Conn).Stats(ctx, &pb.SessionStatsRequest{})
		for _, n := range d.Stats.GetActive() {
			d.Total += n
		}
		return err
	})

	r.Go("the suspicious events", loadSignals(r, &d.Signs))
	return d, r.Wait()
}

func loadSignals(r *page.Request, into **pb.ListSignsResponse) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, page.LoadTimeout*4/5) // leaves time for the service to return partial results
		defer cancel()
		resp, err := pb.NewSuspiciousSessionsClient(r.Conn).ListSigns(ctx, &pb.ListSignsRequest{})
		r.AddUnresponsiveNodes(resp.GetMissingNodes()...)
		*into = resp
		return err
	}
}

// search returns lookup links for the text in the console's search box. It makes no API call, because every keystroke would be
// written to the audit log.
func search(r *page.Request, text string) (hits []page.Hit, _ error) {
	if strings.HasPrefix(text, "ses_") {
		return []page.Hit{{Kind: "Look up session", Title: text, URL: page.URL("session", "id", text)}}, nil
	}
	if r.Principal.May(access.Read, access.Sessions, text) {
		hits = append(hits, page.Hit{Kind: "Look up sessions of user", Title: text, URL: page.URL("session-user", "user", text), Guess: true})
	}
	return hits, nil
}
