package limits

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/lease"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// leaser manages the rate-limit tokens that this node leases for itself. It uses them to decide REST and gRPC checks that set
// async, without contacting the shard.
type leaser struct {
	limits *service
	node   *access.Principal // identity under which leases are requested; each check is authorized separately
	table  *lease.Table[lease.Key]
}

// leaseKeyOf returns the lease key of a request. It copies the strings, because the table retains the key, which would
// otherwise pin the whole request in memory.
func leaseKeyOf(req *policy.Request) lease.Key {
	return lease.Key{
		Client: strings.Clone(req.Client), APIKey: strings.Clone(req.APIKey), Resource: strings.Clone(req.Resource),
		IP: strings.Clone(req.IP), Region: strings.Clone(req.Region),
	}
}

func newLeaser(l *service) *leaser {
	ls := &leaser{limits: l, node: access.Unrestricted(access.NodeName)}
	ls.table = lease.New(ls.requestLease, lease.Key.Hash)
	return ls
}

func (ls *leaser) close(ctx context.Context) { ls.table.Close(ctx) }

// flush gives the leases back when a test skips time, because they expire in real time.
func (ls *leaser) flush() {
	ctx, cancel := context.WithTimeout(context.Background(), serve.RequestTimeout)
	defer cancel()
	ls.table.Flush(ctx)
}

// check tries to allow or deny a request using leased tokens, without blocking. If it cannot, it returns nil and the caller must go
// to the shard.
// A missing lease is requested in the background for later checks.
func (ls *leaser) check(p *plan) *pb.CheckResponse {
	if len(p.parts) != 1 || len(p.request.Policies) > 0 {
		return nil
	}

	d, ok := ls.table.TryTake(leaseKeyOf(&p.request), p.weight)
	if !ok || d.Fallback {
		return nil
	}

	resp := &pb.CheckResponse{Allowed: d.Allowed, RemainingQuota: d.Remaining, PolicyApplied: p.matches[0].Policy.ID()}
	if !d.Allowed {
		resp.RetryAfter = d.RetryAfter.Seconds()
	}
	return resp
}

// requestLease is the callback with which the lease table requests a lease from the shard. An empty Grant means that the limits
// cannot be leased.
func (ls *leaser) requestLease(ctx context.Context, key lease.Key, req lease.Request) (lease.Grant, error) {
	p, call, err := ls.limits.planLease(ls.node, req.Message(key))
	if err != nil {
		return lease.Grant{}, err
	}
	if call.Type == 0 { // the limits cannot be leased
		return lease.Grant{}, nil
	}

	body, err := serve.Execute(ctx, ls.limits.node, p.parts[0].group, call)
	if serve.CodeOf(err) == fsm.Moved { // a split has separated the limits
		return lease.Grant{}, nil
	}
	if err != nil {
		return lease.Grant{}, err
	}

	result, err := limits.DecodeLeaseResult(body)
	if err != nil {
		return lease.Grant{}, err
	}

	grant := lease.Grant{ID: result.ID, Granted: result.Granted, TTL: time.Duration(result.TTL) * time.Millisecond, Leasable: result.Leasable}
	for _, l := range result.State.Limits {
		if l.Denied && !l.Shadow {
			grant.RetryAfter = max(grant.RetryAfter, time.Duration(l.RetryIn)*time.Millisecond)
		}
	}
	return grant, nil
}

// lease returns the serve.Step that executes an SDK's lease request.
func (l *service) lease(req *pb.LeaseRequest, w serve.RequestIdentity) (serve.Step, error) {
	p, call, err := l.planLease(w.Principal, req)
	if err != nil {
		return serve.Step{}, err
	}

	step := serve.Step{FastPath: func(d serve.StepResult) (proto.Message, error) {
		if !d.Executed() {
			return l.noLease(p), nil
		}
		if err := d.Err(); err != nil {
			return nil, err
		}
		return l.leaseResponse(p, d.Body, d.ExecutedAt)
	}}

	if call.Type != 0 && l.fitsFrame(p, w.Frame.Shard) {
		step.Shard = p.parts[0].group
		step.Call = call
	}
	return step, nil
}

// planLease finds the limits of a lease. The call is empty if they cannot be leased, because no limit applies or they
// are in several groups.
func (l *service) planLease(caller *access.Principal, req *pb.LeaseRequest) (*plan, fsm.Call, error) {
	p, err := l.planFor(tenant.Of(caller, access.Write, access.Limits), req.Check, l.planCheck)
	if err != nil {
		return nil, fsm.Call{}, err
	}
	if req.TtlMs < 1 || req.TtlMs > limits.MaxLeaseMillis {
		return nil, fsm.Call{}, serve.Invalidf("ttl_ms must be 1 to %d", limits.MaxLeaseMillis)
	}
	if len(req.Returns) > limits.MaxReturns {
		return nil, fsm.Call{}, serve.Invalidf("at most %d leases can be returned at once", limits.MaxReturns)
	}
	if len(p.parts) != 1 {
		return p, fsm.Call{}, nil
	}

	request := limits.LeaseRequest{Want: req.Want, TTL: fsm.Millis(req.TtlMs), Limits: p.parts[0].limits}
	for _, ret := range req.Returns {
		request.Returns = append(request.Returns, limits.LeaseReturn{ID: ret.LeaseId, Unused: ret.Unused})
	}
	return p, fsm.Call{Type: limits.TypeID, Op: limits.OpLease, Body: request.Append(nil)}, nil
}

var onUnavailable = map[string]pb.OnUnavailable{
	"allow": pb.OnUnavailable_ON_UNAVAILABLE_ALLOW, "deny": pb.OnUnavailable_ON_UNAVAILABLE_DENY,
	"local": pb.OnUnavailable_ON_UNAVAILABLE_LOCAL,
}

// noLease returns the response for limits that cannot be leased. It includes their rates, which the SDK enforces locally
// if the cluster is unreachable.
func (l *service) noLease(p *plan) *pb.LeaseResponse {
	rates := make([]limits.LimitResult, len(p.matches))
	for i := range rates {
		rates[i] = limits.LimitResult{Policy: p.matches[i].Limit.Policy, Shadow: p.matches[i].Limit.Shadow}
	}
	return &pb.LeaseResponse{State: l.response(p, true, rates, 0), OnUnavailable: strictestFallback(p)}
}

// leaseResponse returns the response to a lease request.
func (l *service) leaseResponse(p *plan, body []byte, now fsm.Time) (*pb.LeaseResponse, error) {
	result, err := limits.DecodeLeaseResult(body)
	if err != nil {
		return nil, err
	}

	resp := &pb.LeaseResponse{
		Granted: result.Granted, ValidMs: uint32(result.TTL), Leasable: result.Leasable, LeaseId: result.ID,
		State: l.response(p, result.State.Allowed, result.State.Limits, now), OnUnavailable: strictestFallback(p),
	}
	return resp, nil
}

// strictestFallback returns the strictest on_unavailable mode of the plan's policies: deny, then local, then allow. A policy that
// blocks the client is treated as deny.
func strictestFallback(p *plan) pb.OnUnavailable {
	mode := pb.OnUnavailable_ON_UNAVAILABLE_ALLOW
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			return pb.OnUnavailable_ON_UNAVAILABLE_DENY
		}

		switch onUnavailable[p.matches[i].Policy.OnUnavailable] {
		case pb.OnUnavailable_ON_UNAVAILABLE_DENY:
			return pb.OnUnavailable_ON_UNAVAILABLE_DENY
		case pb.OnUnavailable_ON_UNAVAILABLE_LOCAL:
			mode = pb.OnUnavailable_ON_UNAVAILABLE_LOCAL
		}
	}
	return mode
}
