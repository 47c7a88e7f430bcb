package limits

import (
	"context"
	"strings"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/lease"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// leaser manages the leases of this node, for checks with async.
type leaser struct {
	limits *service
	node   *access.Principal // takes the leases; each check that uses one is authorized by itself
	table  *lease.Table[leaseKey]
}

// leaseKey has the values of a check by which limits count.
type leaseKey struct{ client, apiKey, resource, ip, region string }

func (k leaseKey) hash() uint64 {
	h := xxh3.HashString(k.client)
	h = h*31 + xxh3.HashString(k.apiKey)
	h = h*31 + xxh3.HashString(k.resource)
	h = h*31 + xxh3.HashString(k.ip)
	return h*31 + xxh3.HashString(k.region)
}

// leaseKeyOf returns the key of a request. It copies the strings, because the table keeps them and they would keep the
// whole request in memory.
func leaseKeyOf(q *policy.Request) leaseKey {
	return leaseKey{
		strings.Clone(q.Client), strings.Clone(q.APIKey), strings.Clone(q.Resource), strings.Clone(q.IP), strings.Clone(q.Region),
	}
}

func newLeaser(l *service) *leaser {
	x := &leaser{limits: l, node: access.Unrestricted(access.NodeName)}
	x.table = lease.New(x.ask, leaseKey.hash)
	return x
}

func (x *leaser) close(ctx context.Context) { x.table.Close(ctx) }

// check answers from a lease. If there is none, it requests one for later checks and returns nil.
func (x *leaser) check(p *plan) *pb.CheckResponse {
	if len(p.parts) != 1 || len(p.request.Policies) > 0 {
		return nil
	}

	d, ok := x.table.Now(leaseKeyOf(&p.request), p.weight)
	if !ok || d.Fallback {
		return nil
	}

	r := &pb.CheckResponse{Allowed: d.Allowed, RemainingQuota: d.Left, PolicyApplied: p.matches[0].Policy.ID()}
	if !d.Allowed {
		r.RetryAfter = d.Retry.Seconds()
	}
	return r
}

func (x *leaser) ask(ctx context.Context, key leaseKey, q lease.Request) (lease.Grant, error) {
	request := &pb.LeaseRequest{
		Check: &pb.CheckRequest{ClientId: key.client, ApiKey: key.apiKey, Resource: key.resource, Ip: key.ip, Region: key.region},
		Want:  q.Want, TtlMs: uint32(q.TTL.Milliseconds()),
	}

	for _, r := range q.Returns {
		request.Returns = append(request.Returns, &pb.LeaseReturn{LeaseId: r.ID, Unused: r.Unused})
	}

	p, call, err := x.limits.planLease(x.node, request)
	if err != nil {
		return lease.Grant{}, err
	}
	if call.Type == 0 {
		return lease.Grant{}, nil
	}

	out, err := x.limits.node.Do(ctx, p.parts[0].group, []fsm.Call{call})
	if err != nil {
		return lease.Grant{}, err
	}

	body, err := serve.Only(out)
	if serve.CodeOf(err) == fsm.Moved { // a split has separated the limits
		return lease.Grant{}, nil
	}
	if err != nil {
		return lease.Grant{}, err
	}

	g, err := limits.DecodeLeaseResult(body)
	if err != nil {
		return lease.Grant{}, err
	}

	grant := lease.Grant{ID: g.ID, Granted: g.Granted, Valid: time.Duration(g.TTL) * time.Millisecond, Leasable: g.Leasable}
	for _, l := range g.State.Limits {
		if l.Denied && !l.Shadow {
			grant.Retry = max(grant.Retry, time.Duration(l.RetryIn)*time.Millisecond)
		}
	}
	return grant, nil
}

// lease plans a lease for an SDK.
func (l *service) lease(q *pb.LeaseRequest, w serve.Who) (serve.Step, error) {
	p, call, err := l.planLease(w.Principal, q)
	if err != nil {
		return serve.Step{}, err
	}

	step := serve.Step{Finish: func(d serve.Done) (proto.Message, error) {
		if !d.Executed() {
			return l.noLease(p), nil
		}
		if err := d.Err(); err != nil {
			return nil, err
		}
		return l.leaseAnswer(p, d.Body, d.At)
	}}

	if call.Type == 0 {
		return step, nil
	}

	if l.fitsFrame(p, w.Frame.Shard) {
		step.Shard = p.parts[0].group
		step.Call = call
	}
	return step, nil
}

// planLease finds the limits of a lease. The call is empty if they cannot be leased, because no limit applies or they
// are in several groups.
func (l *service) planLease(caller *access.Principal, q *pb.LeaseRequest) (*plan, fsm.Call, error) {
	p, err := l.planFor(tenant.Of(caller, access.Write, access.Limits), q.Check, l.planCheckIn)
	if err != nil {
		return nil, fsm.Call{}, err
	}
	if q.TtlMs < 1 || q.TtlMs > limits.MaxLease {
		return nil, fsm.Call{}, serve.Invalidf("ttl_ms must be 1 to %d", limits.MaxLease)
	}
	if len(q.Returns) > limits.MaxReturns {
		return nil, fsm.Call{}, serve.Invalidf("at most %d leases can be returned at once", limits.MaxReturns)
	}
	if len(p.parts) != 1 {
		return p, fsm.Call{}, nil
	}

	request := limits.LeaseRequest{Want: q.Want, TTL: fsm.Millis(q.TtlMs), Limits: p.parts[0].limits}
	for _, r := range q.Returns {
		request.Returns = append(request.Returns, limits.LeaseReturn{ID: r.LeaseId, Unused: r.Unused})
	}
	return p, fsm.Call{Type: limits.TypeID, Op: limits.OpLease, Body: request.Append(nil)}, nil
}

var onUnavailable = map[string]pb.OnUnavailable{
	"allow": pb.OnUnavailable_ON_UNAVAILABLE_ALLOW, "deny": pb.OnUnavailable_ON_UNAVAILABLE_DENY,
	"local": pb.OnUnavailable_ON_UNAVAILABLE_LOCAL,
}

// noLease returns the response for limits that cannot be leased. It has the rates of the limits, which the SDK applies
// if the cluster cannot be reached.
func (l *service) noLease(p *plan) *pb.LeaseResponse {
	rates := make([]limits.LimitResult, len(p.matches))
	for i := range rates {
		rates[i] = limits.LimitResult{Policy: p.matches[i].Limit.Policy, Shadow: p.matches[i].Limit.Shadow}
	}
	return &pb.LeaseResponse{State: l.answer(p, true, rates, 0), OnUnavailable: strictest(p)}
}

// leaseAnswer returns the response to a lease request.
func (l *service) leaseAnswer(p *plan, body []byte, now fsm.Time) (*pb.LeaseResponse, error) {
	g, err := limits.DecodeLeaseResult(body)
	if err != nil {
		return nil, err
	}

	r := &pb.LeaseResponse{
		Granted: g.Granted, ValidMs: uint32(g.TTL), Leasable: g.Leasable, LeaseId: g.ID,
		State: l.answer(p, g.State.Allowed, g.State.Limits, now), OnUnavailable: strictest(p),
	}
	return r, nil
}

// strictest returns what to do if the cluster cannot be reached. If several policies apply, deny comes before local,
// and local before allow.
func strictest(p *plan) pb.OnUnavailable {
	mode := pb.OnUnavailable_ON_UNAVAILABLE_ALLOW
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			return pb.OnUnavailable_ON_UNAVAILABLE_DENY
		}

		switch policyMode(p.matches[i].Policy) {
		case pb.OnUnavailable_ON_UNAVAILABLE_DENY:
			return pb.OnUnavailable_ON_UNAVAILABLE_DENY
		case pb.OnUnavailable_ON_UNAVAILABLE_LOCAL:
			mode = pb.OnUnavailable_ON_UNAVAILABLE_LOCAL
		}
	}
	return mode
}

func policyMode(p *catalog.Policy) pb.OnUnavailable { return onUnavailable[p.OnUnavailable] }
