package sessions

import (
	"fmt"
	"net/url"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

var (
	riskActions  = []string{"ignore", "flag", "step_up", "revoke"}
	policyFields = form.Fields{
		{Name: "idle_timeout", Label: "Idle timeout", Help: "Such as 30m. 0 for never.", Seconds: true},
		{Name: "absolute_timeout", Label: "Absolute timeout", Seconds: true},
		{Name: "refresh_timeout", Label: "Refresh timeout", Seconds: true},
		{Name: "max_sessions", Label: "Sessions per user", Help: "0 for the built-in maximum."},
		{Name: "max_devices", Label: "Devices per user", Help: "0 for no limit."},
		{Name: "on_limit", Label: "On reaching a limit", Choices: []string{"refuse", "evict_oldest"}},
		{Name: "on_network_change", Label: "On another network", Choices: riskActions},
		{Name: "on_two_networks", Label: "On two networks at once", Choices: riskActions},
		{Name: "on_device_change", Label: "On another device", Choices: riskActions},
		{Name: "on_burst", Label: "On a burst", Choices: riskActions},
		{Name: "burst", Label: "Burst", Help: "Validations in 10 seconds."},
		{Name: "ip_binding", Label: "Binding to the address", Choices: []string{"off", "subnet", "exact"}},
		{Name: "refresh_grace", Label: "Grace after a refresh", Help: "10s to 2m.", Seconds: true},
	}
)

// policy is a session policy together with its form fields and their values.
type policy struct {
	*pb.SessionPolicy
	Fields form.Fields
	Values url.Values
}

func listPolicies(r *page.Request) (list []policy, _ error) {
	resp, err := page.Load(r, pb.NewSessionsClient(r.Conn).ListPolicies, &pb.ListSessionPoliciesRequest{})
	for _, p := range resp.GetPolicies() {
		list = append(list, policy{p, policyFields, policyFields.Values(p)})
	}
	return list, err
}

func getPolicy(r *page.Request) (policy, error) {
	list, err := listPolicies(r)
	if err != nil {
		return policy{}, err
	}

	for _, p := range list {
		if p.Type == r.Get("type") {
			return p, nil
		}
	}
	return policy{}, page.Invalidf("type: use web, mobile or api")
}

func policies(r *page.Request) (any, error) { return listPolicies(r) }

func loadPolicyEditor(r *page.Request) (any, error) {
	r.Title = "Policy of " + r.Get("type") + " sessions"
	return getPolicy(r)
}

// readEdit copies the fields that the form changed into req. It returns the current policy and the changed values.
func readEdit(r *page.Request, req *pb.PutSessionPolicyRequest) (old policy, changed url.Values, err error) {
	if old, err = getPolicy(r); err != nil {
		return old, nil, err
	}

	// Check the revision here as well: a policy that was never changed has revision 0, which the service treats as unconditional.
	if seen := r.Get("revision"); seen != "" && seen != fmt.Sprint(old.Revision) {
		return old, nil, serve.Errorf(serve.Conflict, "the policy has changed since you opened it: open it again to see revision %d", old.Revision)
	}

	req.Type, req.ExpectedRevision, changed = old.Type, old.Revision, policyFields.Changed(old.Values, r.Values)
	return old, changed, policyFields.Fill(req, changed)
}

func planPolicy(r *page.Request) (page.Plan, error) {
	req := &pb.PutSessionPolicyRequest{}
	old, changed, err := readEdit(r, req)
	if err != nil {
		return page.Plan{}, err
	}

	return page.Plan{
		Title: "Change the policy of " + old.Type + " sessions", Button: "Save", Command: form.Command("session set-policy", policyFields.Flags(req), old.Type),
		Steps:  []string{"Timeouts, limits and the binding apply to new sessions.", "Reactions to suspicious use, the burst and the grace apply to all sessions."},
		Before: policyFields.Text(old.Values), After: policyFields.Text(old.Values, changed),
	}, nil
}

func savePolicy(r *page.Request) (page.Done, error) {
	req := &pb.PutSessionPolicyRequest{}
	old, changed, err := readEdit(r, req)
	if err != nil {
		return page.Done{}, err
	}

	p, err := pb.NewSessionsClient(r.Conn).PutPolicy(r.Context(), req)
	undo := url.Values{"type": {req.Type}, "revision": {fmt.Sprint(p.GetRevision())}}
	for name := range changed {
		undo[name] = old.Values[name]
	}
	return page.Done{Message: "Saved the policy of " + req.Type + " sessions.", Undo: &page.Form{Path: "session-policy-save", Values: undo}, To: "session-policies"}, err
}
