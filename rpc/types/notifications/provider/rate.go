package provider

import (
	"context"
	"slices"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// Tokens are fetched in batches while they are needed quickly. Those that are not used within stockTime are dropped, so
	// that no burst builds up.
	maxBatch  = 64
	stockTime = 100 * time.Millisecond
	// maxTokenWait is the longest time until the policy is asked again, because it may have been changed.
	maxTokenWait = time.Second
	// precedence is how long after its wait a priority keeps lower ones from taking its token.
	precedence = 100 * time.Millisecond
)

// rate takes the tokens of a provider from a rate limit policy, which all nodes share.
type rate struct {
	limits limitspb.LimitsClient
	name   string
	policy string

	turn      chan struct{} // held while the following fields are in use
	stock     uint32
	batch     uint32 // the size of the last batch
	remaining uint32 // what the policy had left then
	fetchedAt time.Time
	notBefore time.Time
	wantedTo  [pb.Critical]time.Time // by priority
}

func newRate(limits limitspb.LimitsClient, name, policy string) *rate {
	return &rate{limits: limits, name: name, policy: policy, turn: make(chan struct{}, 1)}
}

// request returns the request for the tokens of a provider. A policy with the scope client counts each provider by itself, and
// one with the scope resource counts all its providers together.
func request(name, policy string, weight uint32) *limitspb.CheckRequest {
	return &limitspb.CheckRequest{ClientId: "provider:" + name, Resource: "notifications", Policies: []string{policy}, Weight: &weight}
}

// take takes a token and returns 0, or returns when to try again.
func (r *rate) take(ctx context.Context, priority uint32) (wait time.Duration, err error) {
	select {
	case r.turn <- struct{}{}:
		defer func() { <-r.turn }()
	case <-ctx.Done():
		return maxTokenWait, ctx.Err()
	}

	if slices.ContainsFunc(r.wantedTo[priority:], time.Now().Before) {
		return precedence, nil
	}

	if time.Since(r.fetchedAt) > stockTime {
		r.stock = 0
		r.batch = 0
	}

	if r.stock == 0 && !time.Now().Before(r.notBefore) {
		err = r.fetch(ctx)
	}

	if r.stock > 0 {
		r.stock--
		return 0, nil
	}

	r.wantedTo[priority-1] = r.notBefore.Add(precedence)
	return max(time.Until(r.notBefore), time.Millisecond), err
}

func (r *rate) fetch(ctx context.Context) error {
	size := max(1, min(2*r.batch, r.remaining/2, maxBatch))
	decision, err := r.limits.Check(ctx, request(r.name, r.policy, size))
	if err != nil {
		r.notBefore = time.Now().Add(maxTokenWait)
		return err
	}

	r.remaining = decision.RemainingQuota
	switch {
	case decision.Allowed:
		r.stock, r.batch, r.fetchedAt = size, size, time.Now()
	case size > 1: // another node has taken tokens meanwhile
		r.batch = 0
	case decision.RetryAfter <= 0 || decision.RetryAfter > maxTokenWait.Seconds():
		r.notBefore = time.Now().Add(maxTokenWait)
	default:
		r.notBefore = time.Now().Add(time.Duration(decision.RetryAfter * float64(time.Second)))
	}

	return nil
}

// checkPolicy returns an error unless the caller may use a policy, and the policy can limit a provider.
func checkPolicy(ctx context.Context, limits limitspb.LimitsClient, p *pb.Provider) error {
	name := p.RatePolicy
	if _, isID := catalog.ParsePolicyID(name); isID { // grants have only names
		name = "*"
	}

	if err := tenant.From(ctx, access.Write, access.Limits).Allow(name); err != nil {
		return err
	}

	decision, err := limits.Peek(ctx, request(p.Name, p.RatePolicy, 1))
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return serve.Invalidf("rate_policy: %s; create a policy with the scope client or resource", err.Error())
	}
	if slices.ContainsFunc(decision.GetLimits(), (*limitspb.LimitState).GetConcurrency) {
		return serve.Invalidf("rate_policy %q limits concurrency: use a policy with a rate", p.RatePolicy)
	}
	return err
}
