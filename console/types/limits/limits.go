// Package limits is the console's section for rate limits.
package limits

import (
	"context"
	"embed"
	"html/template"
	"math"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const (
	pageSize = 50
	// To fill one page of a filtered list, the console makes up to maxScans calls that each scan scanSize entries.
	scanSize = 1000
	maxScans = 5

	decisionsMetric = "holdfast_limit_decisions_total"
)

// Section returns the console section for rate limits.
func Section() page.Section {
	return page.Section{
		Title: "Rate limits", Area: access.Limits, Templates: templates, Search: search,
		Funcs: template.FuncMap{
			"policyFields": policyFields.Inputs, "assignFields": assignFields.Inputs,
			"clientFields": clientFields.Inputs, "draftFields": draftFields.Inputs,
			"quota": quota, "seconds": form.Seconds, "hasPrefix": strings.HasPrefix,
		},
		Views: []page.View{
			{Path: "limits", Title: "Policies", Template: "limits", Tab: true, Live: page.EverySecond, Shared: true, Load: list},
			{Path: "limit-denied", Title: "Denied clients", Template: "limit-denied", Tab: true, Live: page.EverySecond, Shared: true, Load: listDenied},
			{Path: "limit-client", Title: "A client's limits", Template: "limit-client", Tab: true, Live: page.EverySecond, Shared: true, Load: showClient},
			{Path: "limit-check", Title: "Try a check", Template: "limit-check", Tab: true, Load: checkForm},
			{Path: "limit-draft", Title: "Replay a log", Template: "limit-draft", Tab: true, Load: showEditor},
			{Path: "limit", Title: "Policy", Template: "limit", Live: page.EverySecond, Shared: true, Load: showPolicy},
			{Path: "limit-clients", Title: "Clients", Template: "limit-clients", Live: page.Catalog, Shared: true, Load: listAssignments},
			{Path: "limit-history", Title: "History", Template: "limit-history", Live: page.Catalog, Shared: true, Load: showHistory},
			// Not live: a refresh would combine a new revision with old input.
			{Path: "limit-edit", Title: "New policy", Template: "limit-edit", Load: showEditor},
			{Path: "limit-subject", Title: "Client", Load: redirectToClient},
		},
		Actions: []page.Action{
			{Path: "limit-create", Do: create}, {Path: "limit-save", Plan: planUpdate, Do: update}, {Path: "limit-set", Do: update},
			{Path: "limit-delete", Plan: planRemove, Do: remove}, {Path: "limit-assign", Do: assign}, {Path: "limit-unassign", Do: unassign},
			{Path: "limit-reset", Do: reset}, {Path: "limit-try", Do: tryCheck}, {Path: "limit-replay", Do: new(replayer).replay},
		},
	}
}

// quota formats a limit as in "100 per 1m".
func quota(tokens uint32, window float64, calendar string, concurrency bool) string {
	switch {
	case tokens == 0:
		return "blocked"
	case concurrency:
		return page.Number(tokens) + " at once"
	case calendar != "":
		return page.Number(tokens) + " per calendar " + calendar
	}
	return page.Number(tokens) + " per " + form.Seconds(window)
}

// listing is one page of a paginated list. Next is the token of the following page.
type listing[T any] struct {
	Rows  []T
	Next  string
	Total uint32 // the number of rows in the whole list; set only on the first page
}

// fill calls read until l has a full page, the list ends or maxScans is reached. One call is not always enough, because the
// service filters after it paginates. tokenAfter returns the page token that resumes after a row.
func (l *listing[T]) fill(filtered bool, tokenAfter func(T) string, read func(size uint32) (listing[T], error)) error {
	size := uint32(pageSize)
	if filtered {
		size = scanSize
	}

	for range maxScans {
		part, err := read(size)
		if err != nil {
			return err
		}

		l.Rows = append(l.Rows, part.Rows...)
		l.Next = part.Next
		l.Total = max(l.Total, part.Total)
		if l.Next == "" || len(l.Rows) >= pageSize {
			break
		}
	}

	if len(l.Rows) > pageSize {
		l.Rows, l.Next = l.Rows[:pageSize], tokenAfter(l.Rows[pageSize-1])
	}
	return nil
}

type policyList = listing[*pb.Policy]

func findPolicies(ctx context.Context, r *page.Request, text, cursor string) (*policyList, error) {
	l := &policyList{Next: cursor}
	return l, l.fill(text != "", (*pb.Policy).GetPolicyId, func(size uint32) (policyList, error) {
		resp, err := pb.NewPoliciesClient(r.Conn).ListPolicies(ctx, &pb.ListPoliciesRequest{Contains: text, PageSize: size, PageToken: l.Next})
		return policyList{resp.GetPolicies(), resp.GetNextPageToken(), resp.GetTotal()}, err
	})
}

type listData struct {
	Policies *policyList
	Top      *pb.LimitTopResponse
	Charts   *graph.Charts
	rates    map[string]map[string]float64 // by decision and policy
	partial  bool                          // whether rates may lack policies that have traffic
}

// Rate returns how often per second a policy makes the given decision, such as "denied", or NaN if that is unknown.
func (d *listData) Rate(decision, policy string) float64 {
	rate, found := d.rates[decision][policy]
	if d.rates[decision] == nil || (d.partial && !found) {
		return math.NaN()
	}
	return rate
}

func (d *listData) loadRates(ctx context.Context, r *page.Request) error {
	names := []string{"allowed", "denied", "shadow_denied"}
	var queries []*graph.Query
	for _, name := range names {
		queries = append(queries, &graph.Query{Metric: decisionsMetric, Where: []string{"decision=" + name}, By: "policy", Seconds: 30, Points: 1, Limit: 1000})
	}

	results, err := graph.Load(ctx, r, queries...)
	for i, result := range results {
		if result.Hidden {
			continue
		}
		d.rates[names[i]], d.partial = map[string]float64{}, d.partial || result.Incomplete
		for _, s := range result.Series {
			d.rates[names[i]][s.Name] = s.Values[len(s.Values)-1]
		}
	}

	return err
}

func list(r *page.Request) (any, error) {
	r.Title = "Rate limits"
	d := &listData{rates: map[string]map[string]float64{}}
	d.Charts = graph.Draw(r, graph.Chart{Title: "Decisions per second", Query: &graph.Query{Metric: decisionsMetric, By: "decision"}})
	r.Go("the rates", func(ctx context.Context) error { return d.loadRates(ctx, r) })
	r.Go("the denied clients", loadTop(r, &pb.LimitTopRequest{PageSize: 5}, &d.Top))

	r.GoRequired(func(ctx context.Context) (err error) {
		d.Policies, err = findPolicies(ctx, r, r.Get("q"), r.Get("cursor"))
		r.Expensive = r.Get("q") != "" && (d.Policies.Total > scanSize || r.Get("cursor") != "")
		return err
	})
	return d, r.Wait()
}

func search(r *page.Request, text string) (hits []page.Hit, _ error) {
	if r.Principal.May(access.Read, access.Limits, text) { // check first, because a denied call would be written to the audit log
		hits = exactHits(r, text)
	}

	found, err := findPolicies(r.Context(), r, text, "")
	for _, p := range found.Rows {
		if p.Name != text {
			hits = append(hits, page.Hit{Kind: "Rate limit", Title: p.Name, URL: policyURL(p)})
		}
	}
	return hits, err
}

// exactHits returns hits for the policy whose name or id is text, and for the client with that id if it has used any quota.
func exactHits(r *page.Request, text string) (hits []page.Hit) {
	if p, err := getPolicy(r.Context(), r, text); err == nil {
		hits = append(hits, page.Hit{Kind: "Rate limit", Title: p.Name, URL: policyURL(p)})
	}

	req := &pb.LimitStatusRequest{ClientId: text}
	resp, _ := pb.NewLimitsClient(r.Conn).Status(r.Context(), req) // an error only means that there is no hit
	for _, l := range resp.GetPolicies() {
		if l.CurrentUsage > 0 || l.Denied {
			hits = append(hits, page.Hit{Kind: "Client of rate limits", Title: text, URL: page.URL("limit-client", "client_id", text)})
			break
		}
	}
	return hits
}
