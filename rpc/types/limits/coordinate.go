package limits

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// This file coordinates checks whose limits are in several groups, so that a check takes from all limits or from none.
// It has two steps. First, every group reserves tokens. If all could, every group keeps its reservation. Otherwise, all
// reservations are refunded. The caller gets the answer when all groups have confirmed. A reservation without a second
// step expires.
//
// A request with a frame or an idempotency key can be executed again, even by two nodes at the same time. The first
// step then finds the existing reservations. Groups record the second step: keep and refund have the same number there,
// so the one that arrives first is executed, and the other one fails with a conflict. One group that can deny
// decides: it gets the second step before the others, which follow its decision. If a request finds that its
// reservations were refunded by an earlier attempt, it starts another round with new numbers.
//
// The results of the two steps:
//
//	first step               second step                          answer
//	all groups reserved      keep: all groups recorded it         allowed
//	                         keep: one group has refunded before  that of the next round
//	                         keep: one group does not answer      OUTCOME_UNKNOWN
//	one group denied         refund                               denied
//	the only group failed    none                                 its error; a retry finds the reservation
//	one of several failed    refund, and no group has kept *      its error **
//	                         refund, but a group may have kept    OUTCOME_UNKNOWN
//
// * This is certain in three cases: a group that can deny has recorded the refund; the request has no frame or key, so
// there was no earlier attempt; or the error says that the group did not execute the first step of this attempt.
//
// ** For a check that only takes tokens, OUTCOME_UNKNOWN becomes UNAVAILABLE: if its reservation is still executed, it
// soon expires.
//
// The policies may have changed since an earlier attempt. What a group recorded then stays valid. If it was the only
// group and so made the whole decision, its result is the answer. The same holds if that group has split since; see
// parts.go.

const (
	// reserveTTL is how long reservations wait for the second step. It is longer than the longest deadline of a frame,
	// so that no reservation expires before its confirmation arrives.
	reserveTTL = fsm.MaxDeadline*time.Millisecond + 15*time.Second
	// maxRounds is the maximum number of rounds. Their steps must fit into the window of a client.
	maxRounds = fsm.MaxWindow / 2
)

// crossHold is set in the ids of reservations that are made here. The ids that shards generate are smaller.
const crossHold = 1 << 63

const (
	choiceKeep   = 1
	choiceRefund = 2
)

// decision is the result of a check.
type decision struct {
	allowed bool
	results []limits.LimitResult
	holds   []hold
	now     fsm.Time
	// reserved is true if only the first step was executed.
	reserved bool
}

// errRefunded ends a round whose reservations were refunded by an earlier attempt.
var errRefunded = errors.New("the reservations were refunded")

// coordinate executes a check or a reservation with several parts. ttl is the duration of the reservation, or 0 for a
// check.
func coordinate(ctx context.Context, p *plan, ttl time.Duration, c serve.Caller) (decision, error) {
	c.ID |= crossHold
	for n := range uint64(maxRounds) {
		r := round{plan: p, Caller: c, ttl: ttl, number: 2*n + 1}
		d, err := r.run(ctx)
		if !errors.Is(err, errRefunded) {
			return d, err
		}
	}
	return decision{}, fsm.Errorf(fsm.Conflict, "this request failed too often: send it as a new request")
}

// round is an attempt to take from all parts.
type round struct {
	*plan
	serve.Caller
	ttl    time.Duration
	number uint64      // of the first step
	again  atomic.Bool // a first step was already executed in an earlier attempt
}

func (r *round) run(ctx context.Context) (decision, error) {
	err := r.each(func(x *part) error { return r.take(ctx, x) })
	for _, x := range r.parts {
		if t := &x.result; t.Allowed && t.Hold != r.ID { // not a reservation: in an earlier attempt, the group was the only one and decided
			r.refund(ctx, false)
			return taken(r.plan, x.group, t, x.time), nil
		}
	}

	d := r.merge()
	if err != nil {
		return decision{}, r.failed(ctx, err)
	}

	if !d.allowed {
		r.refund(ctx, false) // a group has recorded its denial, so no attempt can keep a reservation
		for i := range r.parts {
			if r.parts[i].result.Allowed {
				r.applyRefund(d.results, i)
			}
		}
		return d, nil
	}

	if err := r.keep(ctx); err != nil {
		return decision{}, err
	}

	for _, x := range r.parts {
		if keys := x.reservedKeys(r.ttl == 0); len(keys) > 0 {
			d.holds = append(d.holds, hold{group: x.group, id: r.ID, keys: keys})
		}
	}
	return d, nil
}

// take executes the first step of a part.
func (r *round) take(ctx context.Context, x *part) error {
	wait := r.ttl
	if wait == 0 {
		wait = reserveTTL
	}

	x.result = limits.TakeResult{}
	q := limits.ReserveRequest{
		ID: r.ID, TTL: wait.Milliseconds(), TakeRequest: limits.TakeRequest{Weight: x.weight, Limits: x.limits},
	}
	body, out, err := r.propose(ctx, r.Caller, x, serve.CallID{Number: r.number}, fsm.Call{Type: limits.TypeID, Op: limits.OpReserve, Body: q.Append(nil)})
	if err != nil {
		return err
	}
	if out.Replayed {
		r.again.Store(true)
	}

	x.time = out.Time
	x.result, err = limits.DecodeTakeResult(body)
	return err
}

// reservedKeys returns the keys of the limits from which a part has reserved. Shadow limits with too few tokens are not
// among them. If slots is true, it only returns concurrency limits, whose slots stay in use after a check.
func (p *part) reservedKeys(slots bool) []limits.Key {
	all := p.limits
	results := p.result.Limits
	var keys []limits.Key
	for j := range all {
		if (slots && all[j].Algorithm != limits.Concurrency) ||
			(len(results) == len(all) && results[j].Denied) { // otherwise, the results are those of other policies in an earlier attempt
			continue
		}
		keys = append(keys, all[j].Key)
	}
	return keys
}

// ordered runs f for all parts. If contested is true, because other nodes may execute the same request, it first runs f
// for the part that decides.
func (r *round) ordered(contested bool, f func(*part) error) error {
	first := r.decider()
	if !contested || first < 0 {
		return r.each(f)
	}

	x := &r.parts[first]
	err := f(x)
	if parts := r.follow(x, err); parts != nil {
		r.parts = slices.Replace(r.parts, first, first+1, parts...)
		return r.ordered(contested, f)
	}

	if err != nil {
		return err
	}

	return r.each(func(other *part) error {
		if other == x {
			return nil
		}
		return f(other)
	})
}

// decider returns the index of the part that decides, or -1 if no limit can deny. Attempts with different topologies
// must agree, so it is the part with the first such limit, preferably in the subject's slot.
func (r *round) decider() int {
	subject := r.subjectSlot()
	at := slices.IndexFunc(r.matches, func(m policy.Match) bool { return !m.Limit.Shadow && m.Limit.Home.Slot == subject })
	if at < 0 {
		at = slices.IndexFunc(r.matches, func(m policy.Match) bool { return !m.Limit.Shadow })
	}
	return slices.IndexFunc(r.parts, func(p part) bool { return slices.Contains(p.at, at) })
}

// keep executes the second step if all groups have reserved. A check confirms its reservations. A reservation stays
// unchanged, but the step prevents another attempt from refunding it.
func (r *round) keep(ctx context.Context) error {
	// Only attempts with several parts refund. An earlier attempt may have had more, and so may one after a split.
	if r.ttl != 0 && (!r.Named || (len(r.parts) == 1 && !r.again.Load() && !r.parts[0].divisible())) {
		return nil
	}

	err := r.ordered(r.Named, func(x *part) error {
		if len(x.reservedKeys(false)) == 0 {
			return nil
		}

		call := fsm.Noop()
		if r.ttl == 0 {
			call = x.hold(r.ID).settle(limits.Confirm, 0)
		} else if x.limits[0].Home.Known {
			call = x.hold(0).settle(limits.Confirm, 0) // finds no hold, but unlike a Noop it follows the counters
		}

		err := r.second(ctx, x, choiceKeep, call)
		switch code := serve.CodeOf(err); {
		case code == fsm.Skipped, code == fsm.NotFound && r.ttl != 0:
			return nil
		case code == fsm.NotFound, code == fsm.Conflict:
			return errRefunded
		}
		return err
	})

	switch {
	case errors.Is(err, errRefunded):
		r.refund(ctx, false)
		return errRefunded
	case err != nil:
		return fmt.Errorf("%w: confirm: %w", fsm.ErrOutcomeUnknown, err)
	}
	return nil
}

// second proposes a second step. It does so even if the caller has left, because its reservations would block other
// requests.
func (r *round) second(ctx context.Context, x *part, choice uint64, call fsm.Call) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
	defer cancel()
	_, _, err := r.propose(ctx, r.Caller, x, serve.CallID{Number: r.number + 1, Choice: choice}, call)
	return err
}

// nothingTaken is the error message if the first step failed and had no effect.
const nothingTaken = "not all shards could reserve in time; nothing was taken"

// failed refunds the reservations after the first step failed, and returns the error for the caller.
func (r *round) failed(ctx context.Context, err error) error {
	err = fmt.Errorf("reserve: %w", err)
	if len(r.parts) == 1 { // a retry finds the reservation, if there is one
		return err
	}

	// With these codes, the group has not executed the first step of any attempt: it checks its record of earlier
	// attempts before the deadline. Even then, the refund must begin with the group that decides, because an attempt
	// with a later deadline may be in progress.
	code := serve.CodeOf(err)
	never := code == fsm.Expired || code == fsm.Conflict
	if decided := r.refund(ctx, r.Named); r.Named && !never && (!decided || r.mayHaveTaken()) {
		return fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
	}
	if errors.Is(err, fsm.ErrOutcomeUnknown) && !r.lasts() {
		return serve.Errorf(serve.Unavailable, "%s: %s", nothingTaken, err.Error()) // not wrapped, because this outcome is known
	}
	return err
}

// mayHaveTaken reports whether an earlier attempt may have taken the tokens in one step, before a split separated the
// parts. Any part that answers would return that result.
func (r *round) mayHaveTaken() bool {
	return r.ttl == 0 && r.matches[0].Limit.Home.Known && !slices.ContainsFunc(r.parts, func(p part) bool { return p.time != 0 })
}

// lasts reports whether a reservation would last for long if its first step was executed after the refund.
func (r *round) lasts() bool {
	return r.ttl != 0 || slices.ContainsFunc(r.parts, func(p part) bool { return len(p.slots(r.ID)) > 0 })
}

// refund executes the second step if not all groups have reserved. decided reports whether a group that can deny has
// recorded it, so that no attempt can keep its reservations. Reservations that cannot be refunded now expire.
func (r *round) refund(ctx context.Context, contested bool) (decided bool) {
	var recorded atomic.Bool
	_ = r.ordered(contested, func(x *part) error {
		if t := &x.result; len(t.Limits) > 0 && (!t.Allowed || len(x.reservedKeys(false)) == 0) {
			recorded.CompareAndSwap(false, !t.Allowed)
			return nil
		}

		err := r.second(ctx, x, choiceRefund, x.hold(r.ID).settle(limits.Charge, 0))
		if serve.CodeOf(err) == fsm.NotFound {
			err = nil // there was nothing to refund
		}

		recorded.CompareAndSwap(false, err == nil && x.denies())
		return err
	})

	return recorded.Load()
}

// applyRefund updates the results of a part whose reservation was refunded.
func (p *plan) applyRefund(results []limits.LimitResult, i int) {
	for _, at := range p.parts[i].at {
		if r := &results[at]; !r.Denied {
			r.Remaining += p.parts[i].weight
			r.Used -= min(p.parts[i].weight, r.Used)
		}
	}
}

// denies reports whether the part can deny. Shadow limits cannot.
func (p *part) denies() bool {
	return slices.ContainsFunc(p.limits, func(l limits.Limit) bool { return !l.Shadow })
}

// slots returns the slots that a part has taken from concurrency limits under the given id.
func (p *part) slots(id uint64) []hold {
	var keys []limits.Key
	for i := range p.limits {
		if l := &p.limits[i]; l.Algorithm == limits.Concurrency {
			keys = append(keys, l.Key)
		}
	}

	if len(keys) == 0 {
		return nil
	}
	return []hold{{group: p.group, id: id, keys: keys}}
}
