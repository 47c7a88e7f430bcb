package queues

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// rateCheck returns the rate limit request for a queue's tokens. A policy with the scope "client" limits each queue separately,
// and a policy with the scope "resource" limits all its queues together.
func rateCheck(queue, policy string, weight uint32) *limitspb.CheckRequest {
	return &limitspb.CheckRequest{ClientId: "queue:" + queue, Resource: "queues", Policies: []string{policy}, Weight: &weight}
}

// errPolicy means that the rate policy of a queue was deleted, or changed so that it cannot limit a queue.
var errPolicy = serve.Errorf(serve.Conflict, "the rate policy of the queue cannot be used")

// peekLag is how far the shard time that a Peek query sees can lag behind the actual time. If Peek reports a shorter wait than this, the
// token may already be available.
const peekLag = 250 * time.Millisecond

// maxRateWait limits how long a worker waits for tokens before it asks again, because no event reports that a
// policy has changed.
const maxRateWait = 5 * time.Second

// peekTokens returns the number of tasks that the rate policy allows now, without consuming tokens. If that is 0, it also returns
// how long to wait before asking again.
func (e *Engine) peekTokens(ctx context.Context, queue, policy string) (allowed uint32, retryAfter time.Duration, err error) {
	decision, err := e.limits.Peek(ctx, rateCheck(queue, policy, 1))
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return 0, 0, fmt.Errorf("%w: %s; create a policy with the scope client or resource, or change the rate_policy of %q", errPolicy, err.Error(), queue)
	}
	if err != nil {
		return 0, 0, fmt.Errorf("read the rate policy: %w", err)
	}

	allowed = math.MaxUint32 // an inactive policy has no limits
	for _, limit := range decision.Limits {
		if limit.Concurrency {
			return 0, 0, fmt.Errorf("%w: %q limits concurrency; use max_running for that", errPolicy, policy)
		}
		if limit.Shadow { // a shadow limit is not enforced
			continue
		}

		// allowed is returned only if Peek has allowed one token, so count at least 1 even if RemainingQuota is 0.
		allowed = min(allowed, max(limit.RemainingQuota, 1))
	}

	if decision.Allowed {
		return allowed, 0, nil
	}
	if decision.RetryAfter <= 0 || decision.RetryAfter > maxRateWait.Seconds() {
		return 0, maxRateWait, nil
	}
	return 0, time.Duration(decision.RetryAfter * float64(time.Second)), nil
}

// checkPolicy returns an error unless the client may use the policy, and the policy can limit a queue.
func (e *Engine) checkPolicy(ctx context.Context, queue, policy string) error {
	if err := allowPolicy(ctx, policy); err != nil {
		return err
	}

	_, _, err := e.peekTokens(ctx, queue, policy)
	if errors.Is(err, errPolicy) { // at configuration time, this is an invalid request and not a conflict
		return serve.Invalidf("%v", err)
	}
	return err
}

// ratePolicyUsers implements serve.Service.RatePolicyUsers.
func (e *Engine) ratePolicyUsers(ctx context.Context) (users []serve.RatePolicyUser, _ error) {
	request := func(after []byte) proto.Message { return &state.ListQueues{After: string(after)} }
	err := EachPage(ctx, e.node, queues.OpListQueues, request, func(page *state.QueueList) []byte {
		for _, info := range page.Queues {
			if policy := info.Queue.Settings.GetRatePolicy(); policy != "" {
				users = append(users, serve.RatePolicyUser{Area: access.Queues, Kind: "queue", Name: info.Queue.Name, Policy: policy})
			}
		}

		if !page.More {
			return nil
		}
		return []byte(page.Queues[len(page.Queues)-1].Queue.Name)
	})

	slices.SortFunc(users, func(a, b serve.RatePolicyUser) int { return strings.Compare(a.Name, b.Name) })
	return users, err
}

// WithRateLimit reserves up to want tokens from a queue's rate policy and calls lease if it gets any. It then consumes one token for
// each leased task and refunds the rest. After an error, the tokens may not have been consumed, and the caller must release the
// tasks.
func (e *Engine) WithRateLimit(ctx context.Context, queue, policy string, want uint32, lease func(tokens uint32) (leased uint32, err error)) error {
	held, err := e.reserve(ctx, queue, policy, want)
	if err != nil {
		return err
	}
	if held.tokens == 0 {
		return nil
	}

	leased, leaseErr := lease(held.tokens)
	if held.id == "" { // the policy is not active, so there are no tokens to consume
		return leaseErr
	}
	if errors.Is(leaseErr, fsm.ErrOutcomeUnknown) { // a retry may deliver the tasks
		leased = held.tokens
	}

	settleErr := e.settleTokens(ctx, held, leased)
	if leaseErr != nil {
		return leaseErr
	}

	// Ignore a failure to settle if no tasks were leased, because the rate limit cannot have been exceeded.
	if settleErr != nil && leased > 0 {
		return serve.Errorf(serve.Unavailable, "take tokens of the rate policy: %v", settleErr)
	}
	return nil
}

// reservation is a number of tokens that a rate policy holds for one lease.
type reservation struct {
	id     string // empty if the policy is not active
	tokens uint32
}

// reserve reserves as many tokens as the policy allows, at most want. The reservation is empty if it allows none.
func (e *Engine) reserve(ctx context.Context, queue, policy string, want uint32) (reservation, error) {
	for {
		allowed, retryAfter, err := e.peekTokens(ctx, queue, policy)
		if err != nil {
			return reservation{}, err
		}
		if retryAfter > 0 && retryAfter <= peekLag { // Peek may be stale, so try to reserve one token anyway
			allowed = 1
		}

		want = min(want, allowed)
		if want == 0 {
			return reservation{}, nil
		}

		resp, err := e.limits.Reserve(ctx, &limitspb.ReserveRequest{Check: rateCheck(queue, policy, want)})
		if err != nil {
			return reservation{}, serve.Errorf(serve.Unavailable, "reserve tokens of the rate policy: %v", err)
		}
		if resp.Check.Allowed {
			return reservation{id: resp.ReservationId, tokens: want}, nil
		}

		// Other workers took tokens since the peek. Halving reaches 0 after a few rounds, which ends the loop.
		want /= 2
	}
}

// settleTokens consumes the used tokens of a reservation and refunds the rest.
func (e *Engine) settleTokens(ctx context.Context, held reservation, used uint32) error {
	// The tasks are leased, so their tokens must be consumed even if the worker has disconnected.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
	defer cancel()
	_, err := e.limits.Commit(ctx, &limitspb.CommitRequest{ReservationId: held.id, Actual: &used})
	return err
}
