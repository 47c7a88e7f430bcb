package limits

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/rpc/types/limits/top"
)

// Type declares the rate-limit data type to the server.
var Type = serve.Type{
	Area:           access.Limits,
	Title:          "rate limits",
	NoUserData:     "its counters belong to client ids, and expire",
	State:          limits.Type(),
	Services:       []protoreflect.FullName{"holdfast.v1.Limits", "holdfast.v1.Policies", "envoy.service.ratelimit.v3.RateLimitService"},
	ModifyResponse: limitHeaders,
	Metrics: []serve.MetricFamily{
		{Prefix: "holdfast_limit_", Label: "policy", Shared: func(policy string) bool { return policy == "(others)" || strings.HasPrefix(policy, "envoy:") }},
		{Prefix: "holdfast_envoy_"},
	},
	Open: open,
}

// Operation numbers in frames. They are part of the wire protocol; see Op in data.proto.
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
	batches   sync.Pool // of *checkBatch
	decisions *decisions
	rules     *ruleDecisions
	denials   top.Recorder
}

func open(env serve.Env) (*serve.Service, error) {
	resolver, err := policy.New(env.Node)
	if err != nil {
		return nil, err
	}
	env.OnClose(resolver.Close)

	l := &service{node: env.Node, resolver: resolver, decisions: newDecisions(), rules: newRuleDecisions()}
	l.leases = newLeaser(l)
	env.OnClose(serve.ClockOf(env.Node).OnWake(l.leases.flush))
	env.Register(l.decisions.total, l.rules.total)

	envoy, err := envoyrls.New(env.Node, envoyCounters{l}, func() time.Time { return serve.Now(env.Node) }, env.Log)
	if err != nil {
		return nil, err
	}
	env.OnClose(envoy.Close)

	env.Node.HandleGather(topicTop, l.localTop)
	p := &policies{node: env.Node, table: env.Table, resolver: l.resolver, envoy: envoy, importing: make(chan struct{}, 1)}
	env.Go(func(ctx context.Context) {
		leaderjob.WhileLeading(ctx, env.Node, leaderjob.Options{Catalog: true, Interval: hashingInterval}, p.hashPlainKeys)
	})

	envoyCheck := serve.Handled("ShouldRateLimit", 0, serve.Write, serve.Traffic, envoy.ShouldRateLimit).WithPlainNames().ReplaysCommands()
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
			serve.HTTP("POST /json", serve.Write, serve.Traffic, envoyJSON(env.Table)).Filtered().HonorsKey(),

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
		Batch:          l.batch,
		BeforeShutdown: l.leases.close,
	}, nil
}

// now returns this node's estimate of the catalog's shard time.
func (l *service) now() fsm.Time { return l.node.Now(0) }

// Check implements the service.
func (l *service) Check(ctx context.Context, req *pb.CheckRequest) (*pb.CheckResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), req, l.planCheck)
	if err != nil {
		return nil, err
	}

	// A decision from a lease leaves no idempotency record, so a request with an idempotency key must go to the shard.
	if req.Async && serve.IdempotencyKey(ctx) == "" {
		if resp := l.leases.check(p); resp != nil {
			first := p.matches[0].Policy
			l.count(p, first.Name, first.Scope, !resp.Allowed, false)
			return resp, nil
		}
	}

	d, err := decide(ctx, p, serve.CallerOf(ctx, l.node))
	if err != nil {
		return nil, err
	}
	return l.finishCheck(new(responseBuf), p, d), nil
}

// decide executes a check: locally if the plan has no parts, with a single command if it has one, and with the two-step
// protocol of coordinate otherwise.
func decide(ctx context.Context, p *plan, c serve.Caller) (decision, error) {
	switch len(p.parts) {
	case 0:
		return p.localDecision(), nil
	case 1:
		body, out, err := p.propose(ctx, c, &p.parts[0], serve.CallID{Number: 1}, p.take())
		// If the shard has split, start over with the new parts.
		if parts := p.partsAfterSplit(&p.parts[0], err); parts != nil {
			p.parts = parts
			return decide(ctx, p, c)
		}

		if err != nil {
			return decision{}, err
		}

		d, err := decodeDecision(p, p.parts[0].group, body, out.Time)
		if err != nil {
			return decision{}, err
		}
		if !d.reserved {
			return d, nil
		}

		// The shard returned the stored result of an earlier attempt that had several parts. That attempt made a
		// reservation, which must still be confirmed.
	}

	return coordinate(ctx, p, 0, c)
}

// decodeDecision decodes the result of a take command (which takes tokens) that was executed by the given Raft group.
func decodeDecision(p *plan, group uint32, body []byte, now fsm.Time) (decision, error) {
	t, err := limits.DecodeTakeResultInto(body, p.inline.results[:])
	if err != nil {
		return decision{}, err
	}
	return decisionFromTake(p, group, &t, now), nil
}

// decisionFromTake converts the result of a take to a decision, including any concurrency slots that the take acquired.
func decisionFromTake(p *plan, group uint32, t *limits.TakeResult, now fsm.Time) decision {
	d := decision{allowed: t.Allowed, results: t.Limits, now: now, reserved: t.Hold >= crossShardHoldBit}
	inResult := func(l limits.Limit) bool { return indexOfPolicy(t.Limits, l.Policy) >= 0 }
	for i := range p.parts {
		// Since the take, a split may have moved some of its limits to other groups.
		pt := &p.parts[i]
		if t.Hold != 0 && (pt.group == group || slices.ContainsFunc(pt.limits, inResult)) {
			if h := pt.holdOn(t.Hold, pt.isSlot); len(h.keys) > 0 {
				d.holds = append(d.holds, *h)
			}
		}
	}
	return d
}

// envoyCounters implements envoyrls.Counters. It executes checks on the limits that the Envoy service has matched.
type envoyCounters struct{ *service }

// Take implements envoyrls.Counters.
func (l envoyCounters) Take(ctx context.Context, weights []uint32, matches []policy.Match) ([]limits.LimitResult, error) {
	p := &plan{matches: matches, weights: weights}
	if err := l.groupByShard(p); err != nil {
		return nil, err
	}

	d, err := decide(ctx, p, serve.StepCaller(ctx, l.node, "take"))
	if err == nil && len(d.results) != len(matches) {
		err = fmt.Errorf("%d results for %d limits", len(d.results), len(matches))
	}
	return d.results, err
}

// Credit implements envoyrls.Counters.
func (l envoyCounters) Credit(ctx context.Context, weights []uint32, matches []policy.Match) ([]limits.LimitResult, error) {
	p := &plan{matches: matches, weights: weights}
	if err := l.groupByShard(p); err != nil {
		return nil, err
	}
	d, err := record(ctx, p, -1, serve.StepCaller(ctx, l.node, "credit"))
	return d.results, err
}

// peek plans a query that returns the response to a check without taking tokens.
func (l *service) peek(req *pb.CheckRequest, w serve.RequestIdentity) (serve.Step, error) {
	p, err := l.planFor(tenant.Of(w.Principal, access.Read, access.Limits), req, l.planDecision)
	return l.queryStep(p, w, func(d decision) proto.Message { return l.response(p, d.allowed, d.results, d.now) }), err
}

// status plans a query for the state of each limit that applies.
func (l *service) status(req *pb.LimitStatusRequest, w serve.RequestIdentity) (serve.Step, error) {
	p, err := l.planFor(tenant.Of(w.Principal, access.Read, access.Limits), checkOf(req.ClientId, req.ApiKey, req.Resource, req.Ip, req.Region, req.PolicyId), l.resolveLimits)
	return l.queryStep(p, w, func(d decision) proto.Message {
		return &pb.LimitStatusResponse{Policies: l.response(p, true, d.results, d.now).Limits}
	}), err
}

// queryStep returns the step for Peek or Status. If all limits are in one shard, the query is executed in a frame for that shard.
// Otherwise, or if a split has moved the limits to different shards, SlowPath queries each shard.
func (l *service) queryStep(p *plan, w serve.RequestIdentity, respond func(decision) proto.Message) serve.Step {
	step := serve.Step{SlowPath: func(ctx context.Context, _ serve.StepResult) (proto.Message, error) {
		d, err := l.queryParts(ctx, p)
		return respond(d), err
	}}

	if len(p.parts) == 1 && (w.Frame == nil || l.fitsFrame(p, w.Frame.Shard)) {
		take := limits.TakeRequest{Weight: p.weight, Limits: p.parts[0].limits}
		step.Shard = p.parts[0].group
		step.Call = fsm.Call{Op: limits.OpPeek, Body: take.Append(nil)}

		step.FastPath = func(d serve.StepResult) (proto.Message, error) {
			if err := d.Err(); err != nil {
				return nil, err
			}
			found, err := decodeDecision(p, p.parts[0].group, d.Body, d.ExecutedAt)
			return respond(found), err
		}
	}

	return step
}

// queryParts queries all parts of a plan concurrently and merges the results.
func (l *service) queryParts(ctx context.Context, p *plan) (decision, error) {
	if len(p.parts) == 0 {
		return p.localDecision(), nil
	}

	err := p.each(func(pt *part) error {
		req := limits.TakeRequest{Weight: pt.weight, Limits: pt.limits}
		results, applied, err := l.node.Query(ctx, pt.group, []fsm.Call{{Type: limits.TypeID, Op: limits.OpPeek, Body: req.Append(nil)}})
		if err != nil {
			return err
		}

		if err := results[0].Err(); err != nil {
			return err
		}

		pt.time = applied.Time
		pt.result, err = limits.DecodeTakeResult(results[0].Body)
		return err
	})

	return p.merge(), err
}

// checkOf returns a check of weight 0 for the given values. If policyID is not empty, the check applies only that policy.
func checkOf(client, apiKey, resource, ip, region, policyID string) *pb.CheckRequest {
	none := uint32(0)
	req := &pb.CheckRequest{ClientId: client, ApiKey: apiKey, Resource: resource, Ip: ip, Region: region, Weight: &none}
	if policyID != "" {
		req.Policies = []string{policyID}
	}
	return req
}

// The default and maximum TTL of a reservation, in seconds.
const (
	defaultReserveSeconds = 60
	maxReserveSeconds     = limits.MaxReserveMillis / 1000
)

// reservationTTL validates the TTL of a reservation, and applies the default if it is 0.
func reservationTTL(ttlSeconds uint32) (time.Duration, error) {
	if ttlSeconds > maxReserveSeconds {
		return 0, serve.Invalidf("ttl_seconds must be 1 to %d", maxReserveSeconds)
	}
	return time.Duration(cmp.Or(ttlSeconds, defaultReserveSeconds)) * time.Second, nil
}

// Reserve implements the service.
func (l *service) Reserve(ctx context.Context, req *pb.ReserveRequest) (*pb.ReserveResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), req.Check, l.planCheck)
	if err != nil {
		return nil, err
	}

	ttl, err := reservationTTL(req.TtlSeconds)
	if err != nil {
		return nil, err
	}
	if len(p.parts) == 0 {
		return &pb.ReserveResponse{Check: l.finishCheck(new(responseBuf), p, p.localDecision())}, nil
	}

	d, err := coordinate(ctx, p, ttl, serve.CallerOf(ctx, l.node))
	if err != nil {
		return nil, err
	}

	resp := &pb.ReserveResponse{Check: l.response(p, d.allowed, d.results, d.now), ReservationId: p.token(reservation, d.holds)}
	l.countResponse(p, resp.Check)
	if len(d.holds) > 0 {
		resp.ExpiresAt = serve.Timestamp(d.now + fsm.Time(p.earliestExpiry(ttl)))
	}
	return resp, nil
}

// earliestExpiry returns the time in milliseconds until the first hold of a reservation expires. Concurrency slots expire after
// the window of their policy instead of after ttl.
func (p *plan) earliestExpiry(ttl time.Duration) fsm.Millis {
	earliest := fsm.Millis(limits.MaxWindow)
	for i := range p.matches {
		l := &p.matches[i].Limit
		holdMillis := ttl.Milliseconds()
		if l.Algorithm == limits.Concurrency {
			holdMillis = l.Window
		}
		earliest = min(earliest, holdMillis)
	}
	return earliest
}

// Commit implements the service.
func (l *service) Commit(ctx context.Context, req *pb.CommitRequest) (*pb.CommitResponse, error) {
	switch {
	case req.Actual == nil:
		return nil, serve.Invalidf("actual is missing: set it to the cost of the work, or use refund to return all tokens")
	case *req.Actual > limits.MaxRate:
		return nil, serve.Invalidf("actual must be at most %d", limits.MaxRate)
	}

	r, err := l.settle(ctx, reservation, req.ReservationId, *req.Actual)
	if err != nil {
		return nil, err
	}
	return &pb.CommitResponse{Refunded: r.Refunded, Charged: r.Charged}, nil
}

// Refund implements the service.
func (l *service) Refund(ctx context.Context, req *pb.RefundRequest) (*pb.RefundResponse, error) {
	r, err := l.settle(ctx, reservation, req.ReservationId, 0)
	if err != nil {
		return nil, err
	}
	return &pb.RefundResponse{Refunded: r.Refunded}, nil
}

// Release implements the service.
func (l *service) Release(ctx context.Context, req *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	if _, err := l.settle(ctx, slots, req.ReleaseToken, 0); err != nil {
		return nil, err
	}
	return &pb.ReleaseResponse{Released: true}, nil
}
