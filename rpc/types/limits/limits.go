// Package limits implements the service for rate limits. It finds the policies that apply to a request and takes tokens
// from their counters.
package limits

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/rpc/types/limits/top"
)

// Type is the data type of rate limits.
var Type = serve.Type{
	Area:     access.Limits,
	Title:    "rate limits",
	State:    limits.Type(),
	Services: []protoreflect.FullName{"holdfast.v1.Limits", "holdfast.v1.Policies", "envoy.service.ratelimit.v3.RateLimitService"},
	REST:     []serve.Gateway{serve.REST(pb.RegisterLimitsHandlerClient, pb.NewLimitsClient), serve.REST(pb.RegisterPoliciesHandlerClient, pb.NewPoliciesClient)},
	Respond:  limitHeaders,
	Metrics: []serve.MetricFamily{
		{Prefix: "holdfast_limit_", Label: "policy", Shared: func(policy string) bool { return policy == "(others)" || strings.HasPrefix(policy, "envoy:") }},
		{Prefix: "holdfast_envoy_"},
	},
	Open: open,
}

// Numbers of operations in frames. They are part of the protocol: see Op in data.proto.
const (
	methodCheck  = 1
	methodLease  = 7
	methodRecord = 8
	methodPeek   = 64
	methodStatus = 65
)

// service implements holdfast.v1.Limits.
type service struct {
	node      serve.Node
	resolver  *policy.Resolver
	leases    *leaser
	batches   sync.Pool // of *checks
	decisions *decisions
	rules     *ruleDecisions
	denials   top.Recorder
}

func open(env serve.Env) (*serve.Service, error) {
	resolver, err := policy.New(env.Node)
	if err != nil {
		return nil, err
	}

	l := &service{node: env.Node, resolver: resolver, decisions: newDecisions(), rules: newRuleDecisions()}
	l.leases = newLeaser(l)
	envoy, err := envoyrls.New(env.Node, envoyCounters{l}, env.Log)
	if err != nil {
		resolver.Close()
		return nil, err
	}

	env.Node.HandleGather(topicTop, l.localTop)
	p := &policies{node: env.Node, resolver: l.resolver, envoy: envoy, importing: make(chan struct{}, 1)}
	envoyCheck := serve.Handled("ShouldRateLimit", 0, serve.Write, serve.Traffic, envoy.ShouldRateLimit).WithPlainNames()
	envoyCheck.Repair = envoyrls.Repair

	return &serve.Service{
		Caps: p.caps(),
		Ops: []serve.Op{
			serve.Handled("Check", methodCheck, serve.Write, serve.Traffic, l.Check).Filtered(),
			serve.OnAll(serve.Handled("Reset", 2, serve.Write, serve.DataChange, l.Reset), resetNames).Filtered(),
			serve.Handled("Reserve", 3, serve.Write, serve.Traffic, l.Reserve).Filtered(),
			serve.Handled("Commit", 4, serve.Write, serve.Traffic, l.Commit).Filtered(),
			serve.Handled("Refund", 5, serve.Write, serve.Traffic, l.Refund).Filtered(),
			serve.Handled("Release", 6, serve.Write, serve.Traffic, l.Release).Filtered(),
			serve.Planned("Lease", methodLease, serve.Write, serve.Traffic, l.lease).Filtered(),
			serve.Handled("Record", methodRecord, serve.Write, serve.Traffic, l.Record).Filtered(),
			serve.Planned("Peek", methodPeek, serve.Read, serve.Traffic, l.peek).Filtered(),
			serve.Planned("Status", methodStatus, serve.Read, serve.Traffic, l.status).Filtered(),
			serve.Handled("Top", 0, serve.Read, serve.Traffic, l.Top).Filtered(),
			serve.On(envoyCheck, (*rls.RateLimitRequest).GetDomain),
			serve.HTTP("POST /json", serve.Write, serve.Traffic, envoyJSON(env.Table)).Filtered(),

			serve.On(serve.Handled("CreatePolicy", 0, serve.Admin, serve.ConfigChange, p.CreatePolicy), (*pb.CreatePolicyRequest).GetName),
			onPolicy[pb.GetPolicyRequest](serve.Handled("GetPolicy", 0, serve.Read, serve.Traffic, p.GetPolicy)),
			serve.Handled("ListPolicies", 0, serve.Read, serve.Traffic, p.ListPolicies).Filtered(),
			onPolicy[pb.UpdatePolicyRequest](serve.Handled("UpdatePolicy", 0, serve.Admin, serve.ConfigChange, p.UpdatePolicy)),
			onPolicy[pb.DeletePolicyRequest](serve.Handled("DeletePolicy", 0, serve.Admin, serve.ConfigChange, p.DeletePolicy)),
			onPolicy[pb.AssignClientsRequest](serve.Handled("AssignClients", 0, serve.Admin, serve.ConfigChange, p.AssignClients)),
			onPolicy[pb.UnassignClientsRequest](serve.Handled("UnassignClients", 0, serve.Admin, serve.ConfigChange, p.UnassignClients)),
			onPolicy[pb.ListClientsRequest](serve.Handled("ListClients", 0, serve.Read, serve.Traffic, p.ListClients)),
			onPolicy[pb.PolicyHistoryRequest](serve.Handled("PolicyHistory", 0, serve.Read, serve.Traffic, p.PolicyHistory)),
			serve.OnAll(serve.Handled("ApplyPolicies", 0, serve.Admin, serve.ConfigChange, p.ApplyPolicies), applyNames).Filtered(),
			serve.Handled("ImportEnvoy", 0, serve.Admin, serve.ConfigChange, p.ImportEnvoy).Filtered(),
			serve.Handled("ListEnvoy", 0, serve.Read, serve.Traffic, p.ListEnvoy).Filtered(),
			serve.On(serve.Handled("DeleteEnvoy", 0, serve.Admin, serve.ConfigChange, p.DeleteEnvoy), (*pb.DeleteEnvoyRequest).GetDomain),
		},
		Batch:   l.batch,
		Metrics: []prometheus.Collector{l.decisions.total, l.rules.total},
		Leave:   l.leases.close,
		Close: func() {
			envoy.Close()
			resolver.Close()
		},
	}, nil
}

// now returns the time of the cluster as known to this node.
func (l *service) now() fsm.Time { return l.node.Now(0) }

// Check implements the service.
func (l *service) Check(ctx context.Context, q *pb.CheckRequest) (*pb.CheckResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), q, l.planCheckIn)
	if err != nil {
		return nil, err
	}

	if q.Async && serve.IdempotencyKey(ctx) == "" { // leases do not remember answers
		if r := l.leases.check(p); r != nil {
			first := p.matches[0].Policy
			l.count(p, first.Name, first.Scope, !r.Allowed, false)
			return r, nil
		}
	}

	c, err := serve.CallerOf(ctx, l.node, q)
	if err != nil {
		return nil, err
	}

	d, err := decide(ctx, p, c)
	if err != nil {
		return nil, err
	}
	return l.checked(new(answerRoom), p, d), nil
}

// decide executes a check.
func decide(ctx context.Context, p *plan, c serve.Caller) (decision, error) {
	switch len(p.parts) {
	case 0:
		return p.unasked(), nil
	case 1:
		body, out, err := p.propose(ctx, c, &p.parts[0], serve.CallID{Number: 1}, p.take())
		if parts := p.follow(&p.parts[0], err); parts != nil {
			p.parts = parts
			return decide(ctx, p, c)
		}

		if err != nil {
			return decision{}, err
		}

		d, err := decided(p, p.parts[0].group, body, out.Time)
		if !d.reserved {
			return d, err
		}
		// An earlier attempt had more parts and made a reservation, which must still be confirmed.
	}

	return coordinate(ctx, p, 0, c)
}

// decided decodes the result of a take in a group.
func decided(p *plan, group uint32, body []byte, now fsm.Time) (decision, error) {
	t, err := limits.DecodeTakeResultInto(body, p.room.results[:])
	if err != nil {
		return decision{}, err
	}
	return taken(p, group, &t, now), nil
}

func taken(p *plan, group uint32, t *limits.TakeResult, now fsm.Time) decision {
	d := decision{allowed: t.Allowed, results: t.Limits, now: now, reserved: t.Hold >= crossHold}
	inResult := func(l limits.Limit) bool { return indexOfPolicy(t.Limits, l.Policy) >= 0 }
	for i := range p.parts {
		// A split may have moved limits of the result to other groups.
		if x := &p.parts[i]; t.Hold != 0 && (x.group == group || slices.ContainsFunc(x.limits, inResult)) {
			d.holds = append(d.holds, x.slots(t.Hold)...)
		}
	}
	return d
}

// envoyCounters executes checks whose limits were found by the Envoy service.
type envoyCounters struct{ *service }

// Take implements envoyrls.Counters.
func (l envoyCounters) Take(ctx context.Context, weights []uint32, matches []policy.Match) ([]limits.LimitResult, error) {
	p := &plan{matches: matches, weights: weights}
	if err := l.assign(p); err != nil {
		return nil, err
	}

	d, err := decide(ctx, p, serve.Anonymous(l.node))
	if err == nil && len(d.results) != len(matches) {
		err = fmt.Errorf("%d results for %d limits", len(d.results), len(matches))
	}
	return d.results, err
}

// Credit implements envoyrls.Counters.
func (l envoyCounters) Credit(ctx context.Context, weights []uint32, matches []policy.Match) ([]limits.LimitResult, error) {
	p := &plan{matches: matches, weights: weights}
	if err := l.assign(p); err != nil {
		return nil, err
	}
	d, err := record(ctx, p, -1, serve.Anonymous(l.node))
	return d.results, err
}

// peek plans a query for what a check would answer.
func (l *service) peek(q *pb.CheckRequest, w serve.Who) (serve.Step, error) {
	p, err := l.planFor(tenant.Of(w.Principal, access.Read, access.Limits), q, l.planDecisionIn)
	return l.question(p, w, func(d decision) proto.Message { return l.answer(p, d.allowed, d.results, d.now) }), err
}

// status plans a query for the state of each limit that applies.
func (l *service) status(q *pb.LimitStatusRequest, w serve.Who) (serve.Step, error) {
	p, err := l.planFor(tenant.Of(w.Principal, access.Read, access.Limits), checkOf(q.ClientId, q.ApiKey, q.Resource, q.Ip, q.Region, q.PolicyId), l.planIn)
	return l.question(p, w, func(d decision) proto.Message {
		return &pb.LimitStatusResponse{Policies: l.answer(p, true, d.results, d.now).Limits}
	}), err
}

// question returns the step for a query. If all limits are in one shard, the query can be part of a frame for this
// shard. Otherwise, or if a split separates them, Complete asks all shards.
func (l *service) question(p *plan, w serve.Who, answer func(decision) proto.Message) serve.Step {
	step := serve.Step{Complete: func(ctx context.Context, _ serve.Done) (proto.Message, error) {
		d, err := l.ask(ctx, p)
		return answer(d), err
	}}

	if len(p.parts) == 1 && (w.Frame == nil || l.fitsFrame(p, w.Frame.Shard)) {
		take := limits.TakeRequest{Weight: p.weight, Limits: p.parts[0].limits}
		step.Shard, step.Call = p.parts[0].group, fsm.Call{Op: limits.OpPeek, Body: take.Append(nil)}

		step.Finish = func(d serve.Done) (proto.Message, error) {
			if err := d.Err(); err != nil {
				return nil, err
			}
			found, err := decided(p, p.parts[0].group, d.Body, d.At)
			return answer(found), err
		}
	}

	return step
}

// ask queries the limits of all parts of a plan.
func (l *service) ask(ctx context.Context, p *plan) (decision, error) {
	if len(p.parts) == 0 {
		return p.unasked(), nil
	}

	err := p.each(func(x *part) error {
		q := limits.TakeRequest{Weight: x.weight, Limits: x.limits}
		results, applied, err := l.node.Query(ctx, x.group, []fsm.Call{{Type: limits.TypeID, Op: limits.OpPeek, Body: q.Append(nil)}})
		if err != nil {
			return err
		}

		if err := results[0].Err(); err != nil {
			return err
		}

		x.time = applied.Time
		x.result, err = limits.DecodeTakeResult(results[0].Body)
		return err
	})

	return p.merge(), err
}

func checkOf(client, apiKey, resource, ip, region, policyID string) *pb.CheckRequest {
	none := uint32(0)
	q := &pb.CheckRequest{ClientId: client, ApiKey: apiKey, Resource: resource, Ip: ip, Region: region, Weight: &none}
	if policyID != "" {
		q.Policies = []string{policyID}
	}
	return q
}

const (
	defaultReserve = 60
	maxReserve     = limits.MaxReserve / 1000
)

// lasting validates the duration of a reservation.
func lasting(ttlSeconds uint32) (time.Duration, error) {
	if ttlSeconds == 0 {
		ttlSeconds = defaultReserve
	}
	if ttlSeconds > maxReserve {
		return 0, serve.Invalidf("ttl_seconds must be 1 to %d", maxReserve)
	}
	return time.Duration(ttlSeconds) * time.Second, nil
}

// Reserve implements the service.
func (l *service) Reserve(ctx context.Context, q *pb.ReserveRequest) (*pb.ReserveResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), q.Check, l.planCheckIn)
	if err != nil {
		return nil, err
	}

	ttl, err := lasting(q.TtlSeconds)
	if err != nil {
		return nil, err
	}
	if len(p.parts) == 0 {
		return &pb.ReserveResponse{Check: l.checked(new(answerRoom), p, p.unasked())}, nil
	}

	c, err := serve.CallerOf(ctx, l.node, q)
	if err != nil {
		return nil, err
	}

	d, err := coordinate(ctx, p, ttl, c)
	if err != nil {
		return nil, err
	}

	r := &pb.ReserveResponse{Check: l.answer(p, d.allowed, d.results, d.now), ReservationId: p.token(reservation, d.holds)}
	l.countAnswer(p, r.Check)
	if len(d.holds) > 0 {
		r.ExpiresAt = serve.Timestamp(d.now + fsm.Time(p.holdsFor(ttl)))
	}
	return r, nil
}

// holdsFor returns how long all parts of a reservation are valid, in milliseconds. Slots of concurrency limits expire
// after the window of their policy.
func (p *plan) holdsFor(ttl time.Duration) fsm.Millis {
	first := fsm.Millis(limits.MaxWindow)
	for i := range p.matches {
		l, lasts := &p.matches[i].Limit, ttl.Milliseconds()
		if l.Algorithm == limits.Concurrency {
			lasts = l.Window
		}
		first = min(first, lasts)
	}
	return first
}

// Commit implements the service.
func (l *service) Commit(ctx context.Context, q *pb.CommitRequest) (*pb.CommitResponse, error) {
	switch {
	case q.Actual == nil:
		return nil, serve.Invalidf("actual is missing: set it to the cost of the work, or use refund to return all tokens")
	case *q.Actual > limits.MaxRate:
		return nil, serve.Invalidf("actual must be at most %d", limits.MaxRate)
	}

	r, err := l.settle(ctx, q, reservation, q.ReservationId, *q.Actual)
	if err != nil {
		return nil, err
	}
	return &pb.CommitResponse{Refunded: r.Refunded, Charged: r.Charged}, nil
}

// Refund implements the service.
func (l *service) Refund(ctx context.Context, q *pb.RefundRequest) (*pb.RefundResponse, error) {
	r, err := l.settle(ctx, q, reservation, q.ReservationId, 0)
	if err != nil {
		return nil, err
	}
	return &pb.RefundResponse{Refunded: r.Refunded}, nil
}

// Release implements the service.
func (l *service) Release(ctx context.Context, q *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	if _, err := l.settle(ctx, q, slots, q.ReleaseToken, 0); err != nil {
		return nil, err
	}
	return &pb.ReleaseResponse{Released: true}, nil
}
