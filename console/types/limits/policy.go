package limits

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

var policyFields = form.Fields{
	{Name: "name", Label: "Name", Required: true},
	{Name: "rate_limit", Flag: "rate", Label: "Rate", Help: "Tokens per window.", Required: true},
	{Name: "time_window", Flag: "window", Label: "Window in seconds", Help: "Leave empty if you choose a calendar."},
	{Name: "algorithm", Label: "Algorithm", Choices: []string{"token_bucket", "sliding_window", "sliding_log", "fixed_window", "leaky_bucket", "concurrency"}},
	{Name: "burst_capacity", Flag: "burst", Label: "Burst", Help: "For buckets. Empty for the default."},
	{Name: "calendar", Label: "Calendar", Help: "For fixed_window.", Choices: []string{"", "minute", "hour", "day", "week", "month", "year"}},
	{Name: "scope", Label: "Scope", Help: "client, api_key, ip, region or resource. Join several with +."},
	{Name: "resource", Label: "Resource", Help: "A name, or a prefix and *. Empty for all."},
	{Name: "time_zone", Label: "Time zone", Help: "Of the calendar. Empty for UTC."},
	{Name: "active", Label: "Active", Choices: form.BoolChoices()},
	{Name: "shadow", Label: "Shadow", Help: "Count, but never deny.", Choices: form.BoolChoices()},
	{Name: "rollout_percent", Flag: "rollout", Label: "Rollout in percent"},
	{Name: "priority", Label: "Priority", Help: "In each scope, the highest priority applies."},
	{Name: "on_unavailable", Label: "SDK fallback", Help: "Applies while the cluster is unreachable.", Choices: []string{"local", "allow", "deny"}},
	{Name: "description", Label: "Description", Long: true},
}

// defaults returns the form values that match the service's defaults for a new policy.
func defaults() url.Values {
	return url.Values{
		"algorithm": {"token_bucket"}, "scope": {"client"}, "active": {"true"}, "shadow": {"false"}, "rollout_percent": {"100"},
		"priority": {"0"}, "on_unavailable": {"local"},
	}
}

// valuesOf returns a policy as form values, without the fields that do not apply to it.
func valuesOf(p *pb.Policy) url.Values {
	values := policyFields.Values(p)
	if p.Calendar != "" {
		values.Del("time_window")
	}
	if p.BurstCapacity == 0 {
		values.Del("burst_capacity")
	}
	return values
}

func policyURL(p *pb.Policy) string { return page.URL("limit", "policy", p.Name) }

func getPolicy(ctx context.Context, r *page.Request, idOrName string) (*pb.Policy, error) {
	return pb.NewPoliciesClient(r.Conn).GetPolicy(ctx, &pb.GetPolicyRequest{PolicyId: idOrName})
}

// policyData is the data of all pages about one policy. Each page sets only the fields that it shows.
type policyData struct {
	Policy     *pb.Policy
	Unassigned bool // the policy has no clients
	Top        *pb.LimitTopResponse
	Charts     *graph.Charts
	Clients    clientList
	Changes    listing[historyEntry]
	Values     url.Values
}

// load fetches the policy in the "policy" parameter, and waits for the page's other calls.
func (d *policyData) load(r *page.Request) (err error) {
	d.Policy, err = page.Load(r, pb.NewPoliciesClient(r.Conn).GetPolicy, &pb.GetPolicyRequest{PolicyId: r.Get("policy")})
	if err != nil {
		return err
	}

	r.Title = d.Policy.Name
	return nil
}

func showPolicy(r *page.Request) (any, error) {
	d, name := &policyData{}, r.Get("policy")
	d.Charts = graph.Draw(r, graph.Chart{Title: "Decisions per second", Query: &graph.Query{Metric: decisionsMetric, Where: []string{"policy=" + name}, By: "decision"}})
	r.Go("the denied clients", loadTop(r, &pb.LimitTopRequest{Policy: name, PageSize: 5}, &d.Top))

	r.Go("the clients", func(ctx context.Context) error {
		// Pass a page token that sorts before all ids. Without one, the service would also count all clients, which is not needed.
		resp, err := pb.NewPoliciesClient(r.Conn).ListClients(ctx, &pb.ListClientsRequest{PolicyId: name, PageSize: 1, PageToken: "\x00"})
		d.Unassigned = err == nil && len(resp.Clients) == 0
		return err
	})

	err := d.load(r)
	if err == nil && d.Policy.Name != name { // the URL has the policy's ID, but metrics are labeled by name
		return page.Redirect(policyURL(d.Policy)), nil
	}
	return d, err
}

// showEditor loads the form values of an existing policy, or the defaults for a new one. URL parameters override them.
func showEditor(r *page.Request) (any, error) {
	d := &policyData{Values: defaults()}
	if r.Get("policy") != "" {
		if err := d.load(r); err != nil {
			return nil, err
		}
		d.Values = valuesOf(d.Policy)
	}

	maps.Copy(d.Values, policyFields.Changed(d.Values, r.Values))
	return d, nil
}

func create(r *page.Request) (page.Done, error) {
	req, input := &pb.CreatePolicyRequest{}, policyFields.Changed(defaults(), policyFields.Changed(nil, r.Values))
	if err := policyFields.Fill(req, input); err != nil {
		return page.Done{}, err
	}

	p, err := pb.NewPoliciesClient(r.Conn).CreatePolicy(r.Context(), req)
	if err != nil {
		return page.Done{}, err
	}
	return page.Done{Message: "Created " + p.Name + ".", Command: form.Command("policy create", policyFields.Flags(req)), To: policyURL(p)}, nil
}

// edit is a pending update of a policy. It has only the changed fields, so that a burst left at its default still tracks the rate.
type edit struct {
	old, changed url.Values
	request      pb.UpdatePolicyRequest
}

// readEdit compares the submitted form with the current policy. It fails if the policy has changed since the form was shown.
func readEdit(r *page.Request) (*edit, error) {
	p, err := getPolicy(r.Context(), r, r.Get("policy"))
	if err != nil {
		return nil, err
	}

	if seen := r.Get("revision"); seen != "" && seen != fmt.Sprint(p.Revision) {
		return nil, serve.Errorf(serve.Conflict, "%s has changed since you opened it: open it again to see revision %d", p.Name, p.Revision)
	}

	e := &edit{old: valuesOf(p), request: pb.UpdatePolicyRequest{PolicyId: p.PolicyId, ExpectedRevision: p.Revision}}
	e.changed = policyFields.Changed(e.old, r.Values)
	for _, name := range []string{"burst_capacity", "time_window"} {
		if e.changed.Has(name) && e.changed.Get(name) == "" {
			e.changed.Set(name, "0")
		}
	}
	return e, policyFields.Fill(&e.request, e.changed)
}

func (e *edit) command() string {
	return form.Command("policy update", policyFields.Flags(&e.request), e.old.Get("name"))
}

// undo returns the form that restores the old values. It returns nil if the edit changed a field from which the service derives
// other fields, because restoring only the changed fields would not reverse the edit.
func (e *edit) undo(updated *pb.Policy) *page.Form {
	if slices.ContainsFunc([]string{"algorithm", "calendar", "burst_capacity"}, e.changed.Has) {
		return nil
	}

	values := url.Values{"policy": {updated.PolicyId}, "revision": {fmt.Sprint(updated.Revision)}}
	for name := range e.changed {
		values.Set(name, e.old.Get(name))
	}
	return &page.Form{Path: "limit-set", Values: values}
}

func planUpdate(r *page.Request) (page.Plan, error) {
	e, err := readEdit(r)
	if err != nil {
		return page.Plan{}, err
	}

	steps := []string{"The change applies on all nodes at once."}
	if e.old.Has("burst_capacity") && !e.changed.Has("burst_capacity") && (e.changed.Has("rate_limit") || e.changed.Has("algorithm")) {
		steps = append(steps, "The burst may change too: a default burst follows the rate, and a new algorithm starts with its default.")
	}

	return page.Plan{
		Title: "Change " + e.old.Get("name"), Steps: steps, Before: policyFields.Text(e.old), After: policyFields.Text(e.old, e.changed),
		Command: e.command(), Button: "Save",
	}, nil
}

func update(r *page.Request) (page.Done, error) {
	e, err := readEdit(r)
	if err != nil {
		return page.Done{}, err
	}

	p, err := pb.NewPoliciesClient(r.Conn).UpdatePolicy(r.Context(), &e.request)
	if err != nil {
		return page.Done{}, err
	}
	if p.Revision == e.request.ExpectedRevision {
		return page.Done{Message: "Nothing has changed.", To: policyURL(p)}, nil
	}
	return page.Done{Message: fmt.Sprintf("Saved revision %d of %s.", p.Revision, p.Name), Command: e.command(), Undo: e.undo(p), To: policyURL(p)}, nil
}

func planRemove(r *page.Request) (page.Plan, error) {
	p, err := getPolicy(r.Context(), r, r.Get("policy"))
	if err != nil {
		return page.Plan{}, err
	}

	return page.Plan{
		Title: "Delete the policy " + p.Name, Command: form.Command("policy delete", nil, p.Name), Button: "Delete", Name: p.Name,
		Steps:  []string{"The policy and its assignments are deleted. To keep them, switch the policy off instead."},
		Before: policyFields.Text(valuesOf(p)),
	}, nil
}

func remove(r *page.Request) (page.Done, error) {
	_, err := pb.NewPoliciesClient(r.Conn).DeletePolicy(r.Context(), &pb.DeletePolicyRequest{PolicyId: r.Get("policy")})
	return page.Done{Message: "Deleted the policy.", To: "limits"}, err
}

// historyEntry is an entry in the history of a policy.
type historyEntry struct {
	*pb.PolicyChange
	Diff []page.Line
	// Restore is the URL of the editor with the values of this revision.
	Restore string
}

func showHistory(r *page.Request) (any, error) {
	skip, err := r.Uint("cursor")
	if err != nil {
		return nil, err
	}

	var history *pb.PolicyHistoryResponse
	r.GoRequired(page.Into(&history, pb.NewPoliciesClient(r.Conn).PolicyHistory, &pb.PolicyHistoryRequest{PolicyId: r.Get("policy")}))

	d := &policyData{}
	if err := d.load(r); err != nil {
		return nil, err
	}

	all := history.Changes[min(skip, uint64(len(history.Changes))):]
	if len(all) > pageSize {
		d.Changes.Next = strconv.FormatUint(skip+pageSize, 10)
	}

	for i, c := range all[:min(len(all), pageSize)] {
		d.Changes.Rows = append(d.Changes.Rows, newHistoryEntry(c, all[i+1:], d.Policy))
	}
	return d, nil
}

// newHistoryEntry returns the history entry for c, with a diff against the previous revision. older lists the changes before c, newest first.
func newHistoryEntry(c *pb.PolicyChange, older []*pb.PolicyChange, current *pb.Policy) historyEntry {
	if c.Policy == nil {
		return historyEntry{PolicyChange: c}
	}

	before := ""
	values := valuesOf(c.Policy)
	if i := slices.IndexFunc(older, func(c *pb.PolicyChange) bool { return c.Policy != nil }); i >= 0 {
		before = policyFields.Text(valuesOf(older[i].Policy))
	}

	diff := slices.DeleteFunc(page.Diff(before, policyFields.Text(values)), func(l page.Line) bool { return l.Sign != "+" && l.Sign != "-" })
	return historyEntry{c, diff, editorURL(current.Name, policyFields, values)}
}

// editorURL returns the URL of the policy editor with the given fields prefilled. policy is empty for a new policy.
func editorURL(policy string, fields form.Fields, values url.Values) string {
	query := url.Values{"policy": {policy}}
	for _, f := range fields {
		query.Set(f.Name, values.Get(f.Name))
	}
	return "limit-edit?" + query.Encode()
}
