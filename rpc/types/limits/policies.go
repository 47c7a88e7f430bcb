package limits

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// policies implements holdfast.v1.Policies.
type policies struct {
	resolver  *policy.Resolver
	node      serve.Node
	table     *serve.Table // may be nil
	envoy     *envoyrls.Service
	importing chan struct{} // semaphore for ImportEnvoy
}

const (
	maxNameBytes   = 128
	maxDescription = 1024
)

// checkPolicy sets defaults and returns an error if the policy is invalid.
func checkPolicy(p *catalog.Policy) error {
	if p.Name == "" || len(p.Name) > maxNameBytes {
		return serve.Invalidf("name must have 1 to %d characters", maxNameBytes)
	}

	for _, c := range p.Name {
		if !strings.ContainsRune("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-:/", c) {
			return serve.Invalidf("name %q: use letters, digits and . _ - : /", p.Name)
		}
	}

	if _, isID := catalog.ParsePolicyID(p.Name); isID {
		return serve.Invalidf("name %q looks like a policy id", p.Name)
	}
	if err := serve.CheckLongText("description", p.Description, maxDescription); err != nil {
		return err
	}
	scope, err := policy.ParseScope(cmp.Or(p.Scope, "client"))
	if err != nil {
		return serve.Invalidf("%v", err)
	}

	p.Scope = scope
	if err := serve.CheckText("resource", p.Resource); err != nil {
		return err
	}
	if strings.Contains(strings.TrimSuffix(p.Resource, "*"), "*") {
		return serve.Invalidf("resource %q: * is only allowed at the end", p.Resource)
	}
	if p.Rollout > 100 {
		return serve.Invalidf("rollout_percent must be 0 to 100")
	}
	p.OnUnavailable = cmp.Or(p.OnUnavailable, "local")

	if _, ok := onUnavailable[p.OnUnavailable]; !ok {
		return serve.Invalidf("on_unavailable %q: use allow, deny or local", p.OnUnavailable)
	}
	return checkLimitParams(p)
}

// checkLimitParams validates the algorithm, rate, window, burst and time zone. For a calendar policy, it sets the window to the length of
// the calendar unit, such as a day.
func checkLimitParams(p *catalog.Policy) error {
	algorithm, _ := limits.ParseAlgorithm(p.Algorithm)
	if p.Burst != 0 && algorithm != 0 && !algorithm.HasBurst() {
		return serve.Invalidf("burst_capacity is for token_bucket and leaky_bucket: %s has none", algorithm)
	}

	if c, ok := limits.ParseCalendar(p.Calendar); ok && c != limits.None {
		if p.WindowMS != 0 && p.WindowMS != c.Window() {
			return serve.Invalidf("time_window cannot be combined with calendar %s: to use time_window, set calendar to \"\" as well", c)
		}
		p.WindowMS = c.Window()
	}

	if p.TimeZone == "UTC" {
		p.TimeZone = ""
	}
	if _, err := policy.Location(p); err != nil {
		return serve.Invalidf("%v", err)
	}
	if _, err := policy.Params(p); err != nil {
		return serve.Invalidf("%v", err)
	}

	return nil
}

// milliseconds converts a window from seconds to milliseconds. It rejects fractions of a millisecond, because rounding them would
// change the rate.
func milliseconds(window float64) (fsm.Millis, error) {
	ms := math.Round(window * 1000)
	if math.IsNaN(ms) || ms < 0 || ms > limits.MaxWindow {
		return 0, serve.Invalidf("time_window must be 0.001 to %d seconds", limits.MaxWindow/1000)
	}
	if math.Abs(window*1000-ms) > 1e-3 { // more than the rounding error of a float64
		return 0, serve.Invalidf("time_window is %v seconds: use whole milliseconds", window)
	}
	return fsm.Millis(ms), nil
}

// newPolicy returns the policy that a request describes, completed with defaults.
func newPolicy(req *pb.CreatePolicyRequest) (p catalog.Policy, err error) {
	p = catalog.Policy{
		Name: req.Name, Algorithm: req.Algorithm, Rate: req.RateLimit, Burst: req.BurstCapacity, BurstGiven: req.BurstCapacity != 0, Active: true, Shadow: req.Shadow,
		Rollout: 100, Priority: req.Priority, Scope: req.Scope, Resource: req.Resource, Calendar: req.Calendar,
		TimeZone: req.TimeZone, OnUnavailable: req.OnUnavailable, Description: req.Description,
	}
	p.Algorithm = cmp.Or(p.Algorithm, limits.TokenBucket.String())
	setIfPresent(&p.Active, req.Active)
	setIfPresent(&p.Rollout, req.RolloutPercent)
	if p.WindowMS, err = milliseconds(req.TimeWindow); err != nil {
		return p, err
	}
	return p, checkPolicy(&p)
}

// CreatePolicy implements the service.
func (s *policies) CreatePolicy(ctx context.Context, req *pb.CreatePolicyRequest) (*pb.Policy, error) {
	p, err := commit[catalog.Policy](ctx, s, func() (fsm.Call, error) {
		p, err := newPolicy(req)
		return catalog.Call(catalog.OpCreatePolicy, catalog.PolicyEdit{Policy: p, Actor: serve.Actor(ctx)}), err
	})
	if err != nil {
		return nil, err
	}
	return policyMessage(&p), nil
}

func policyMessage(p *catalog.Policy) *pb.Policy {
	burst := p.Burst
	if algorithm, _ := limits.ParseAlgorithm(p.Algorithm); burst == 0 {
		burst = algorithm.DefaultBurst(p.Rate)
	}

	return &pb.Policy{
		PolicyId: p.ID(), Name: p.Name, Algorithm: p.Algorithm, RateLimit: p.Rate, TimeWindow: serve.Seconds(p.WindowMS),
		BurstCapacity: burst, Active: p.Active, Shadow: p.Shadow, RolloutPercent: p.Rollout, Priority: p.Priority,
		Scope: p.Scope, Resource: p.Resource, Calendar: p.Calendar, TimeZone: p.TimeZone, OnUnavailable: p.OnUnavailable,
		CreatedAt: serve.Timestamp(p.Created), UpdatedAt: serve.Timestamp(p.Updated), Revision: p.Revision, Description: p.Description,
	}
}

// get returns a policy by id or name. If the client may not read the policy, it is reported as not found.
func (s *policies) get(ctx context.Context, idOrName string) (catalog.Policy, error) {
	if idOrName == "" {
		return catalog.Policy{}, serve.Invalidf("policy_id is missing")
	}

	p, err := serve.QueryCatalog[catalog.Policy](ctx, s.node, catalog.Call(catalog.OpGetPolicy, catalog.PolicyRef{Policy: idOrName}))
	if err == nil && !namesOf(ctx, access.Read).Has(p.Name) {
		return catalog.Policy{}, errNoPolicy(idOrName)
	}
	return p, err
}

// GetPolicy implements the service.
func (s *policies) GetPolicy(ctx context.Context, req *pb.GetPolicyRequest) (*pb.Policy, error) {
	p, err := s.get(ctx, req.PolicyId)
	if err != nil {
		return nil, err
	}
	return policyMessage(&p), nil
}

// ListPolicies implements the service.
func (s *policies) ListPolicies(ctx context.Context, req *pb.ListPoliciesRequest) (*pb.ListPoliciesResponse, error) {
	if _, ok := catalog.ParsePolicyID(req.PageToken); req.PageToken != "" && !ok {
		return nil, serve.ErrPageToken
	}

	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	scope, err := policy.ParseScope(req.Scope)
	if req.Scope != "" && err != nil {
		return nil, serve.Invalidf("%v", err)
	}

	if _, ok := limits.ParseAlgorithm(req.Algorithm); req.Algorithm != "" && !ok {
		return nil, serve.Invalidf("algorithm %.64q: use one of %s", req.Algorithm, strings.Join(limits.Algorithms(), ", "))
	}

	page, total, err := s.page(ctx, catalog.Page{After: req.PageToken, Size: size})
	if err != nil {
		return nil, err
	}

	resp := &pb.ListPoliciesResponse{Total: total}
	contains := strings.ToLower(req.Contains)
	for i := range page.List {
		p := policyMessage(&page.List[i])
		if strings.Contains(strings.ToLower(p.Name), contains) && (req.Scope == "" || p.Scope == scope) && (req.Algorithm == "" || p.Algorithm == req.Algorithm) {
			resp.Policies = append(resp.Policies, p)
		}
	}

	if page.More {
		resp.NextPageToken = page.List[len(page.List)-1].ID()
	}
	return resp, nil
}

// UpdatePolicy implements the service, with optimistic concurrency control. The state machine rejects the change if the
// policy's revision has changed since it was read. UpdatePolicy then retries on the new revision, so that concurrent
// changes to different fields are all kept. If the client set expected_revision, it gets the error instead.
func (s *policies) UpdatePolicy(ctx context.Context, req *pb.UpdatePolicyRequest) (*pb.Policy, error) {
	for ref := req.PolicyId; ; {
		var p catalog.Policy
		updated, err := commit[catalog.Policy](ctx, s, func() (none fsm.Call, err error) {
			if p, err = s.get(ctx, ref); err != nil {
				return none, err
			}
			return s.planUpdate(ctx, &p, req)
		})

		switch {
		case err == nil:
			return policyMessage(new(cmp.Or(updated, p))), nil
		case serve.CodeOf(err) != fsm.Conflict || req.ExpectedRevision != 0:
			return nil, err
		case p.Number == 0: // an earlier attempt had this conflict, and may have succeeded afterwards
			continue
		}

		ref = p.ID()
		if newer, getErr := s.get(ctx, ref); getErr != nil || newer.Revision == p.Revision {
			return nil, err // the conflict has another cause
		}
	}
}

// planUpdate applies req to p, the policy as it was last read, and returns the command that stores p. That is the zero Call if
// nothing changes.
func (s *policies) planUpdate(ctx context.Context, p *catalog.Policy, req *pb.UpdatePolicyRequest) (none fsm.Call, _ error) {
	if err := s.authorizePolicyAndClients(namesOf(ctx, access.Admin), p); err != nil {
		return none, err
	}

	old := *p
	if err := merge(p, req); err != nil {
		return none, err
	}
	if err := checkPolicy(p); err != nil {
		return none, err
	}

	expected := cmp.Or(req.ExpectedRevision, old.Revision)
	if *p == old && expected == old.Revision {
		return none, nil
	}
	if err := s.checkCrowdingOfUpdate(&old, p); err != nil {
		return none, err
	}

	if policy.CountsByIP(&old) && !policy.CountsByIP(p) {
		serve.Warnf(ctx, "policy %s no longer counts by ip, so its assignments to addresses and networks no longer apply", p.Name)
	}
	for _, field := range policy.Fields(&old) {
		if !slices.Contains(policy.Fields(p), field) {
			serve.Warnf(ctx, "with the scope %s, the assignments of policy %s to values of %s no longer apply", p.Scope, p.Name, field)
		}
	}

	if inject.On(inject.DropPolicyChange) {
		return none, nil
	}
	return catalog.Call(catalog.OpUpdatePolicy, catalog.PolicyEdit{Policy: *p, Expected: expected, Actor: serve.Actor(ctx)}), nil
}

// merge copies the fields that are present in req into p.
func merge(p *catalog.Policy, req *pb.UpdatePolicyRequest) (err error) {
	old := *p
	setIfPresent(&p.Name, req.Name)
	setIfPresent(&p.Algorithm, req.Algorithm)
	setIfPresent(&p.Rate, req.RateLimit)
	setIfPresent(&p.Active, req.Active)
	setIfPresent(&p.Shadow, req.Shadow)
	setIfPresent(&p.Rollout, req.RolloutPercent)
	setIfPresent(&p.Priority, req.Priority)
	setIfPresent(&p.Scope, req.Scope)
	setIfPresent(&p.Resource, req.Resource)
	setIfPresent(&p.Calendar, req.Calendar)

	if p.Calendar == "" {
		p.TimeZone = "" // a time zone needs a calendar
	}

	setIfPresent(&p.TimeZone, req.TimeZone)
	setIfPresent(&p.OnUnavailable, req.OnUnavailable)
	setIfPresent(&p.Description, req.Description)

	switch {
	case req.BurstCapacity != nil:
		p.Burst, p.BurstGiven = *req.BurstCapacity, *req.BurstCapacity != 0
	case policy.UsesDefaultBurst(&old) || p.Algorithm != old.Algorithm:
		p.Burst = 0
		p.BurstGiven = false
	default: // a policy from an older version may have a burst that its algorithm does not use
		if a, _ := limits.ParseAlgorithm(p.Algorithm); !a.HasBurst() {
			p.Burst = 0
			p.BurstGiven = false
		}
	}

	switch {
	case req.TimeWindow != nil:
		p.WindowMS, err = milliseconds(*req.TimeWindow)
	case p.Calendar != old.Calendar && p.Calendar != "":
		p.WindowMS = 0 // checkLimitParams sets it from the calendar
	case p.Calendar != old.Calendar:
		err = serve.Invalidf("time_window is missing: a policy without a calendar needs one")
	}
	return err
}

// setIfPresent copies *from to *to unless from is nil.
func setIfPresent[T any](to *T, from *T) {
	if from != nil {
		*to = *from
	}
}

// DeletePolicy implements the service.
func (s *policies) DeletePolicy(ctx context.Context, req *pb.DeletePolicyRequest) (*pb.DeletePolicyResponse, error) {
	if req.PolicyId == "" {
		return nil, serve.Invalidf("policy_id is missing")
	}

	_, err := commit[catalog.Empty](ctx, s, func() (fsm.Call, error) {
		ref, err := s.authorizePolicy(ctx, access.Admin, req.PolicyId)
		return catalog.Call(catalog.OpDeletePolicy, catalog.PolicyRef{Policy: ref, Actor: serve.Actor(ctx)}), err
	})
	return &pb.DeletePolicyResponse{}, err
}

// PolicyHistory implements the service.
func (s *policies) PolicyHistory(ctx context.Context, req *pb.PolicyHistoryRequest) (*pb.PolicyHistoryResponse, error) {
	ref, err := s.authorizePolicy(ctx, access.Read, req.PolicyId)
	if err != nil {
		return nil, err
	}

	list, err := serve.QueryCatalog[[]catalog.AuditEntry](ctx, s.node, catalog.Call(catalog.OpHistory, catalog.PolicyRef{Policy: ref}))
	if err != nil {
		return nil, err
	}

	resp := &pb.PolicyHistoryResponse{}
	for _, a := range list {
		if isHistoryHidden(namesOf(ctx, access.Read), &a) {
			continue
		}

		c := &pb.PolicyChange{At: serve.Timestamp(a.At), Actor: a.Actor, Action: a.Action, Revision: a.Revision, Detail: a.Detail}
		if a.Policy != nil {
			c.Policy = policyMessage(a.Policy)
		}
		resp.Changes = append(resp.Changes, c)
	}

	return resp, nil
}
