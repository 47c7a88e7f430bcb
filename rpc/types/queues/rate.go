package queues

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// rateCheck returns the request for the tokens of a queue. A policy with the scope client counts each queue by itself, and
// one with the scope resource counts all its queues together.
func rateCheck(queue, policy string, weight uint32) *limitspb.CheckRequest {
	return &limitspb.CheckRequest{ClientId: "queue:" + queue, Resource: "queues", Policies: []string{policy}, Weight: &weight}
}

// errPolicy means that the rate policy of a queue was deleted, or changed so that it cannot limit a queue.
var errPolicy = serve.Errorf(serve.Conflict, "the rate policy of the queue cannot be used")

// peekLag is how far the time of a query can be behind. A token that Peek expects within it may already be there.
const peekLag = 250 * time.Millisecond

// tokens returns the number of tasks that the policy allows now. If that is 0, it also returns when to ask again.
func (e *Engine) tokens(ctx context.Context, queue, policy string) (n uint32, again time.Duration, err error) {
	const longest = 5 // seconds; no event reports that a policy has changed
	r, err := e.limits.Peek(ctx, rateCheck(queue, policy, 1))
	if k := serve.KindOf(err); k == serve.NotFound || k == serve.Invalid {
		return 0, 0, fmt.Errorf("%w: %s; create a policy with the scope client or resource, or change the rate_policy of %q", errPolicy, err.Error(), queue)
	}
	if err != nil {
		return 0, 0, fmt.Errorf("read the rate policy: %w", err)
	}
	n = math.MaxUint32
	for _, l := range r.Limits {
		if l.Concurrency {
			return 0, 0, fmt.Errorf("%w: %q limits concurrency; use max_running for that", errPolicy, policy)
		}
		if !l.Shadow {
			n = min(n, max(l.RemainingQuota, 1))
		}
	}
	switch {
	case r.Allowed:
		return n, 0, nil
	case r.RetryAfter <= 0 || r.RetryAfter > longest:
		return 0, longest * time.Second, nil
	}
	return 0, time.Duration(r.RetryAfter * float64(time.Second)), nil
}

func (e *Engine) checkPolicy(ctx context.Context, queue, policy string) error {
	if err := allowPolicy(ctx, policy); err != nil {
		return err
	}
	_, _, err := e.tokens(ctx, queue, policy)
	if errors.Is(err, errPolicy) {
		return serve.Invalidf("%v", err)
	}
	return err
}

// Metered reserves up to want tokens of a queue's rate policy and calls lease, unless there are none. It then pays for the
// leased tasks and returns the other tokens. After an error, the tasks may be unpaid and the caller must release them.
func (e *Engine) Metered(ctx context.Context, queue, policy string, want uint32, lease func(paid uint32) (leased uint32, err error)) error {
	for {
		n, again, err := e.tokens(ctx, queue, policy)
		if again > 0 && again <= peekLag {
			n = 1
		}
		if want = min(want, n); want == 0 {
			return err
		}
		r, err := e.limits.Reserve(ctx, &limitspb.ReserveRequest{Check: rateCheck(queue, policy, want)})
		if err != nil {
			return serve.Errorf(serve.Unavailable, "reserve tokens of the rate policy: %v", err)
		}
		if !r.Check.Allowed {
			want /= 2
			continue
		}
		leased, err := lease(want)
		if r.ReservationId == "" { // the policy is not active
			return err
		}
		if errors.Is(err, fsm.ErrOutcomeUnknown) { // a retry may deliver the tasks
			leased = want
		}
		paying, cancel := context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
		_, unpaid := e.limits.Commit(paying, &limitspb.CommitRequest{ReservationId: r.ReservationId, Actual: &leased})
		cancel()
		if err == nil && unpaid != nil && leased > 0 {
			return serve.Errorf(serve.Unavailable, "take tokens of the rate policy: %v", unpaid)
		}
		return err
	}
}
