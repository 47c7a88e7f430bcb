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
	// Under load, tokens are prefetched in batches. Tokens that are not used within tokenTTL are discarded, so that they cannot
	// accumulate into a burst.
	maxBatch = 64
	tokenTTL = 100 * time.Millisecond
	// maxTokenWait is the longest wait before the policy is checked again, because it may have changed.
	maxTokenWait = time.Second
	// reservationTTL is how long a newly available token is reserved for a waiting message. Messages of lower priority cannot take it
	// during that time.
	reservationTTL = 100 * time.Millisecond
)

// rateLimiter takes a provider's tokens from a rate limit policy that all nodes share.
type rateLimiter struct {
	limits limitspb.LimitsClient
	name   string
	policy string

	lock          chan struct{} // a cancellable mutex that guards the fields below
	tokens        uint32        // prefetched and not yet used
	batch         uint32        // the size of the last batch
	remaining     uint32        // the policy's remaining quota at the last fetch
	fetchedAt     time.Time
	notBefore     time.Time                  // the earliest time of the next fetch
	reservedUntil [2 * pb.Critical]time.Time // indexed by rankOf; lower ranks get no token before this time
}

func newRateLimiter(limits limitspb.LimitsClient, name, policy string) *rateLimiter {
	return &rateLimiter{limits: limits, name: name, policy: policy, lock: make(chan struct{}, 1)}
}

// checkRequest returns the rate limit request that takes weight tokens for the named provider. A policy with the scope "client" limits
// each provider separately, and a policy with the scope "resource" limits all its providers together.
func checkRequest(name, policy string, weight uint32) *limitspb.CheckRequest {
	return &limitspb.CheckRequest{ClientId: "provider:" + name, Resource: "notifications", Policies: []string{policy}, Weight: &weight}
}

// rankOf returns the zero-based precedence of a message for tokens: by priority, and within a priority, express messages first.
func rankOf(priority uint32, express bool) uint32 {
	rank := 2 * (priority - 1)
	if express {
		rank++
	}
	return rank
}

// take takes a token and returns 0. If none is available, it returns how long to wait before trying again.
func (r *rateLimiter) take(ctx context.Context, rank uint32) (wait time.Duration, err error) {
	select {
	case r.lock <- struct{}{}:
		defer func() { <-r.lock }()
	case <-ctx.Done():
		return maxTokenWait, ctx.Err()
	}

	// Yield to any higher rank that is waiting for a token.
	if slices.ContainsFunc(r.reservedUntil[rank+1:], time.Now().Before) {
		return reservationTTL, nil
	}

	if time.Since(r.fetchedAt) > tokenTTL {
		r.tokens = 0
		r.batch = 0
	}

	if r.tokens == 0 && !time.Now().Before(r.notBefore) {
		err = r.fetch(ctx)
	}

	if r.tokens > 0 {
		r.tokens--
		return 0, nil
	}

	r.reservedUntil[rank] = r.notBefore.Add(reservationTTL)
	return max(time.Until(r.notBefore), time.Millisecond), err
}

// fetch requests a batch of tokens. Under load the batch size doubles, up to maxBatch and half of the remaining quota.
func (r *rateLimiter) fetch(ctx context.Context) error {
	size := max(1, min(2*r.batch, r.remaining/2, maxBatch))
	decision, err := r.limits.Check(ctx, checkRequest(r.name, r.policy, size))
	if err != nil {
		r.notBefore = time.Now().Add(maxTokenWait)
		return err
	}

	r.remaining = decision.RemainingQuota
	switch {
	case decision.Allowed:
		r.tokens = size
		r.batch = size
		r.fetchedAt = time.Now()
	case size > 1: // another node has taken tokens meanwhile
		r.batch = 0
	case decision.RetryAfter <= 0 || decision.RetryAfter > maxTokenWait.Seconds():
		r.notBefore = time.Now().Add(maxTokenWait)
	default:
		r.notBefore = time.Now().Add(time.Duration(decision.RetryAfter * float64(time.Second)))
	}

	return nil
}

// checkPolicy returns an error unless the client may use the provider's policy and the policy is suitable for a provider.
func checkPolicy(ctx context.Context, limits limitspb.LimitsClient, p *pb.Provider) error {
	name := p.RatePolicy
	if _, isID := catalog.ParsePolicyID(name); isID { // grants match policy names, not ids
		name = "*"
	}

	if err := tenant.From(ctx, access.Write, access.Limits).Allow(name); err != nil {
		return err
	}

	decision, err := limits.Peek(ctx, checkRequest(p.Name, p.RatePolicy, 1))
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return serve.Invalidf("rate_policy: %s; create a policy with the scope client or resource", err.Error())
	}
	if slices.ContainsFunc(decision.GetLimits(), (*limitspb.LimitState).GetConcurrency) {
		return serve.Invalidf("rate_policy %q limits concurrency: use a policy with a rate", p.RatePolicy)
	}
	return err
}
