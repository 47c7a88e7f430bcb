package sessions

import (
	"cmp"
	"context"
	"math"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// kind is a session type's name and default policy. The timeouts comply with NIST SP 800-63B-4. Web and api sessions meet assurance
// level 2: an idle timeout of at most an hour, and an absolute timeout of at most a day. Mobile sessions meet level 1.
type kind struct {
	name     string
	defaults catalog.SessionPolicy
}

var kinds = [...]kind{
	sessions.Web: {"web", catalog.SessionPolicy{
		Idle: millis(30 * time.Minute), Absolute: millis(12 * time.Hour), Refresh: millis(30 * day),
		OnNetwork: "flag", OnTwoNetworks: "flag", OnDevice: "step_up", OnBurst: "flag", Burst: 3000,
	}},
	sessions.Mobile: {"mobile", catalog.SessionPolicy{
		Idle: millis(day), Absolute: millis(7 * day), Refresh: millis(90 * day),
		OnNetwork: "ignore", OnTwoNetworks: "ignore", OnDevice: "step_up", OnBurst: "flag", Burst: 3000,
	}},
	sessions.API: {"api", catalog.SessionPolicy{
		Idle: millis(time.Hour), Absolute: millis(day), Refresh: millis(30 * day),
		OnNetwork: "flag", OnTwoNetworks: "flag", OnDevice: "flag", OnBurst: "flag", Burst: 100_000,
	}},
}

const day = 24 * time.Hour

func millis(d time.Duration) fsm.Millis { return d.Milliseconds() }

// kindNamed returns the kind with the given name, or 0.
func kindNamed(name string) sessions.Kind {
	for k := sessions.Web; int(k) < len(kinds); k++ {
		if kinds[k].name == name {
			return k
		}
	}
	return 0
}

// Values of ip_binding.
const (
	bindingOff    = "off"
	bindingSubnet = "subnet"
	bindingExact  = "exact"
)

// Prefix lengths, in bits, that define a "network" for IPv4 and IPv6. One prefix roughly covers a household or an office.
const (
	networkBits4 = 24
	networkBits6 = 48
)

// actionsByName maps the API's names for risk actions to their values. 0 means ignore.
var actionsByName = map[string]sessions.RiskAction{"ignore": 0, "flag": sessions.Flag, "step_up": sessions.RequireStepUp, "revoke": sessions.EndSession}

// policyTable holds the policies, indexed by session kind.
type policyTable [len(kinds)]policy

// policy is a session policy with its risk actions parsed.
type policy struct {
	catalog.SessionPolicy
	onNetwork, onTwoNetworks, onDevice, onBurst sessions.RiskAction
}

// policies caches the session policies and reloads them when the catalog changes.
type policies struct {
	node  serve.Node
	table atomic.Pointer[policyTable]
}

func newPolicies(env serve.Env) (*policies, error) {
	p := &policies{node: env.Node}

	// If a refresh fails, the previous policies remain in use. The node itself stops if its catalog is unreadable.
	stop := env.Node.WatchCatalog(func() { _ = p.refresh() })
	env.OnClose(stop)
	return p, p.refresh()
}

func (p *policies) refresh() error {
	view := p.node.CatalogView()
	defer view.Close()

	list, err := catalog.SessionPolicies(catalog.View(view))
	if err != nil {
		return err
	}

	t := new(policyTable)
	for k := sessions.Web; int(k) < len(kinds); k++ {
		effective := kinds[k].defaults
		effective.Type = kinds[k].name
		effective.OnLimit = onLimitReject
		effective.IPBinding = bindingOff

		for i := range list {
			if list[i].Type == effective.Type {
				defaultAction := effective.OnTwoNetworks // a policy stored by an older version may lack this field
				effective = list[i]
				effective.OnTwoNetworks = cmp.Or(effective.OnTwoNetworks, defaultAction)
			}
		}
		t[k] = policy{effective, actionsByName[effective.OnNetwork], actionsByName[effective.OnTwoNetworks], actionsByName[effective.OnDevice], actionsByName[effective.OnBurst]}
	}

	p.table.Store(t)
	return nil
}

// of returns the policy of a kind.
func (p *policies) of(k sessions.Kind) *policy { return &p.table.Load()[k] }

// gracePeriods returns the refresh grace period of each kind, indexed by kind minus 1.
func (p *policies) gracePeriods() (g [len(kinds) - 1]fsm.Millis) {
	for i := range g {
		g[i] = p.of(sessions.Kind(i + 1)).Grace
	}
	return g
}

const (
	onLimitReject = "refuse"
	onLimitEvict  = "evict_oldest"
)

// ListPolicies implements the service.
func (s *service) ListPolicies(context.Context, *pb.ListSessionPoliciesRequest) (*pb.ListSessionPoliciesResponse, error) {
	resp := &pb.ListSessionPoliciesResponse{}
	for k := sessions.Web; int(k) < len(kinds); k++ {
		resp.Policies = append(resp.Policies, policyMessage(&s.policies.of(k).SessionPolicy))
	}
	return resp, nil
}

// PutPolicy implements the service.
func (s *service) PutPolicy(ctx context.Context, req *pb.PutSessionPolicyRequest) (*pb.SessionPolicy, error) {
	for {
		c, err := serve.BeginChange(ctx, s.node, "session policy")
		if err != nil {
			return nil, err
		}

		var p catalog.SessionPolicy
		if !c.Executed {
			if p, err = s.planPolicy(ctx, req); err != nil {
				return nil, err
			}
		}

		body, err := c.Commit(ctx, catalog.Call(catalog.OpPutSessionPolicy, p))
		switch {
		case err == nil:
			stored, err := catalog.Decode[catalog.SessionPolicy](body)
			return policyMessage(&stored), err
		case serve.CodeOf(err) != fsm.Conflict || req.ExpectedRevision != 0:
			return nil, err
		case c.Executed: // an earlier attempt had this conflict, and may have succeeded afterwards
			continue
		}

		if refreshErr := s.policies.refresh(); refreshErr != nil || s.policies.of(kindNamed(req.Type)).Revision == p.Revision {
			return nil, err // this node does not know the new revision yet
		}
	}
}

// planPolicy returns the policy to store, after submitting it for auditing and approval. It still has the latest revision known to this
// node, so the catalog detects concurrent changes.
func (s *service) planPolicy(ctx context.Context, req *pb.PutSessionPolicyRequest) (catalog.SessionPolicy, error) {
	p, err := s.changedPolicy(req)
	if err != nil {
		return p, err
	}
	if req.ExpectedRevision != 0 && req.ExpectedRevision != p.Revision {
		return p, fsm.Errorf(fsm.Conflict, "the policy of %s sessions has revision %d, not %d", req.Type, p.Revision, req.ExpectedRevision)
	}

	err = change.Announce(ctx, func() (*change.Plan, error) {
		old := s.policies.of(kindNamed(req.Type)).SessionPolicy
		after := policyMessage(&p)
		e := change.Edit{Noun: change.SessionPolicy, Name: p.Type, Before: change.JSON(policyMessage(&old)), After: change.JSON(after), Message: after}
		return &change.Plan{Kind: change.SessionPolicy, Edits: []change.Edit{e}, Affects: func() []string { return []string{p.Type} }}, nil
	})

	p.Actor = serve.Actor(ctx)
	return p, err
}

// changedPolicy validates req and returns the current policy with the requested changes applied.
func (s *service) changedPolicy(req *pb.PutSessionPolicyRequest) (p catalog.SessionPolicy, err error) {
	k := kindNamed(req.Type)
	if k == 0 {
		return p, errKindName(req.Type)
	}

	p = s.policies.of(k).SessionPolicy
	for _, f := range [...]struct {
		name      string
		value     *float64
		to        *fsm.Millis
		allowZero bool
	}{
		{"idle_timeout", req.IdleTimeout, &p.Idle, true}, {"absolute_timeout", req.AbsoluteTimeout, &p.Absolute, false},
		{"refresh_timeout", req.RefreshTimeout, &p.Refresh, false},
	} {
		if *f.to, err = timeoutMillis(f.name, f.value, *f.to, f.allowZero); err != nil {
			return p, err
		}
	}

	if req.RefreshGrace != nil {
		ms := math.Round(*req.RefreshGrace * 1000)
		if !(ms >= float64(sessions.DefaultGrace) && ms <= float64(sessions.MaxGrace)) {
			return p, serve.Invalidf("refresh_grace must be %d to %d seconds", sessions.DefaultGrace/1000, sessions.MaxGrace/1000)
		}
		p.Grace = fsm.Millis(ms)
	}

	if req.MaxSessions != nil {
		p.Sessions = *req.MaxSessions
	}
	if p.Sessions > sessions.MaxSessions {
		return p, errMaxSessions
	}
	if req.MaxDevices != nil {
		p.Devices = *req.MaxDevices
	}
	if req.Burst != nil {
		p.Burst = *req.Burst
	}

	for _, f := range [...]struct {
		name, value string
		to          *string
		choices     []string
	}{
		{"on_limit", req.OnLimit, &p.OnLimit, onLimitChoices}, {"ip_binding", req.IpBinding, &p.IPBinding, bindingChoices},
		{"on_network_change", req.OnNetworkChange, &p.OnNetwork, actionChoices}, {"on_device_change", req.OnDeviceChange, &p.OnDevice, actionChoices},
		{"on_two_networks", req.OnTwoNetworks, &p.OnTwoNetworks, actionChoices}, {"on_burst", req.OnBurst, &p.OnBurst, actionChoices},
	} {
		if f.value == "" {
			continue
		}
		if err := check.OneOf(f.name, f.value, f.choices...); err != nil {
			return p, err
		}
		*f.to = f.value
	}

	return p, nil
}

func errKindName(name string) error {
	return serve.Invalidf("type %.64q: use web, mobile or api", name)
}

var errMaxSessions = serve.Invalidf("max_sessions must be at most %d", sessions.MaxSessions)

// The valid values of on_limit, ip_binding and the fields for risk actions.
var (
	onLimitChoices = []string{onLimitReject, onLimitEvict}
	bindingChoices = []string{bindingOff, bindingSubnet, bindingExact}
	actionChoices  = []string{"ignore", "flag", "step_up", "revoke"}
)

func policyMessage(p *catalog.SessionPolicy) *pb.SessionPolicy {
	m := &pb.SessionPolicy{
		Type: p.Type, IdleTimeout: serve.Seconds(p.Idle), AbsoluteTimeout: serve.Seconds(p.Absolute), RefreshTimeout: serve.Seconds(p.Refresh),
		RefreshGrace: serve.Seconds(cmp.Or(p.Grace, sessions.DefaultGrace)),
		MaxSessions:  p.Sessions, MaxDevices: p.Devices, OnLimit: p.OnLimit, IpBinding: p.IPBinding,
		OnNetworkChange: p.OnNetwork, OnTwoNetworks: p.OnTwoNetworks, OnDeviceChange: p.OnDevice, OnBurst: p.OnBurst, Burst: p.Burst,
		Revision: p.Revision,
	}

	if p.Revision > 0 {
		m.UpdatedAt = serve.Timestamp(p.Updated)
	}
	return m
}
