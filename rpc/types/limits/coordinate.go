package limits

import (
	"cmp"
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

// This file coordinates checks whose limits span several Raft groups (shards), so that a check takes tokens either from all its
// limits or from none. The protocol resembles two-phase commit, with expiring reservations instead of locks:
//
//  1. Reserve tokens in every group.
//  2. If every group reserved, confirm the reservations ("keep" below). Otherwise refund them all.
//
// The client gets an "allowed" response only after all groups have confirmed. If the coordinating node crashes between
// the steps, the reservations expire.
//
// A request that came in a frame or has an idempotency key can be retried, even through two nodes at once. The first
// step of a retry finds the existing reservations. For the second step, keep and refund use the same call number (the number by
// which a group deduplicates a step), so a group executes whichever arrives first and fails the other with a conflict. To make all
// groups agree, the second step is sent first to one group with an enforced (non-shadow) limit, called the decider, and the others
// follow its outcome. An attempt that finds its reservations refunded by an earlier attempt starts a new round with new call
// numbers.
//
// The possible outcomes:
//
//	first step               second step                          response
//	all groups reserved      keep: all groups recorded it         allowed
//	                         keep: one group has refunded before  the next round's response
//	                         keep: one group does not respond     OUTCOME_UNKNOWN
//	one group denied         refund                               denied
//	the only group failed    none                                 its error; a retry finds the reservation
//	one of several failed    refund, and no group has kept *      its error **
//	                         refund, but a group may have kept    OUTCOME_UNKNOWN
//
// * This is certain in three cases: a group with an enforced limit has recorded the refund; the request has neither a frame nor an
// idempotency key, so there was no earlier attempt; or the error shows that the group did not execute the first step.
//
// ** For a check that only takes tokens, OUTCOME_UNKNOWN becomes UNAVAILABLE, because even if the first step is executed late, its
// reservation expires soon.
//
// Policies may change between attempts, but the results that a group has already stored remain valid. If an earlier attempt
// involved only that group, the group made the whole decision, and its stored result is the response. This is true even if the group
// has since split; see parts.go.

const (
	// reserveTTL is how long reservations wait for the second step. It is longer than the longest deadline of a frame,
	// so that no reservation expires before its confirmation arrives.
	reserveTTL = fsm.MaxDeadline*time.Millisecond + 15*time.Second
	// maxRounds bounds the rounds of one request. Each round has two steps, and the results of all steps must fit into the
	// deduplication window that a shard keeps for a client.
	maxRounds = fsm.MaxWindow / 2
)

// crossShardHoldBit is the bit that marks the ids of reservations made by a coordinator. Ids that shards generate never have it.
const crossShardHoldBit = 1 << 63

// The alternatives for the second step, used as serve.CallID.Choice.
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
	// reserved is set if the result comes from the first step of the protocol, so the reservation must still be confirmed.
	reserved bool
}

// errRefunded aborts a round whose reservations were refunded by an earlier attempt.
var errRefunded = errors.New("the reservations were refunded")

// coordinate executes a check or a reservation whose plan has several parts (usually one per shard). ttl is the duration of the
// reservation, or 0 for a check.
func coordinate(ctx context.Context, p *plan, ttl time.Duration, c serve.Caller) (decision, error) {
	c.ID |= crossShardHoldBit
	for n := range uint64(maxRounds) {
		r := round{plan: p, Caller: c, ttl: ttl, number: 2*n + 1}
		d, err := r.run(ctx)
		if !errors.Is(err, errRefunded) {
			return d, err
		}
	}
	return decision{}, fsm.Errorf(fsm.Conflict, "this request failed too often: send it as a new request")
}

// round is one run of both steps over all parts.
type round struct {
	*plan
	serve.Caller
	ttl      time.Duration // TTL of the client's reservation, or 0 for a check
	number   uint64        // call number of the first step; the second step uses number+1
	replayed atomic.Bool   // a first step was already executed in an earlier attempt
}

// run executes both steps. It returns errRefunded if the caller must start a new round.
func (r *round) run(ctx context.Context) (decision, error) {
	err := r.each(func(pt *part) error { return r.reserve(ctx, pt) })

	// An allowed result without our reservation id comes from an earlier attempt that involved only that group. That attempt's
	// decision is final, so refund whatever this attempt has reserved.
	for _, pt := range r.parts {
		if t := &pt.result; t.Allowed && t.Hold != r.ID {
			r.refund(ctx, false)
			return decisionFromTake(r.plan, pt.group, t, pt.time), nil
		}
	}

	d := r.merge()
	if err != nil {
		return decision{}, r.abort(ctx, err)
	}

	if !d.allowed {
		// A group has recorded its denial, so no attempt can confirm its reservations, and the refunds do not have to start at the
		// decider.
		r.refund(ctx, false)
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

	// Report the holds (capacity set aside for the client) that remain: all of them for a reservation, and only the concurrency
	// slots for a check.
	for _, pt := range r.parts {
		remains := func(i int) bool { return pt.isReserved(i) && (r.ttl != 0 || pt.isSlot(i)) }
		if h := pt.holdOn(r.ID, remains); len(h.keys) > 0 {
			d.holds = append(d.holds, *h)
		}
	}
	return d, nil
}

// reserve executes the first step for one part: it reserves the tokens and stores the result in the part.
func (r *round) reserve(ctx context.Context, pt *part) error {
	ttl := cmp.Or(r.ttl, reserveTTL)

	pt.result = limits.TakeResult{}
	req := limits.ReserveRequest{
		ID: r.ID, TTL: ttl.Milliseconds(), TakeRequest: limits.TakeRequest{Weight: pt.weight, Limits: pt.limits},
	}
	call := fsm.Call{Type: limits.TypeID, Op: limits.OpReserve, Body: req.Append(nil)}

	body, out, err := r.propose(ctx, r.Caller, pt, serve.CallID{Number: r.number}, call)
	if err != nil {
		return err
	}
	if out.Replayed {
		r.replayed.Store(true)
	}

	pt.time = out.Time
	pt.result, err = limits.DecodeTakeResult(body)
	return err
}

// isReserved reports whether the part holds a reservation on its limit i. A shadow limit that had too few tokens has none.
func (p *part) isReserved(i int) bool {
	// If the lengths differ, the results come from an earlier attempt under other policies.
	return len(p.result.Limits) != len(p.limits) || !p.result.Limits[i].Denied
}

// reservedAny reports whether the part holds a reservation on any of its limits.
func (p *part) reservedAny() bool { return len(p.holdOn(0, p.isReserved).keys) > 0 }

// deciderFirst runs f for all parts. contested means that another node may be executing the same request. In that case f runs
// for the decider first, and for the other parts only if that succeeds.
func (r *round) deciderFirst(contested bool, f func(*part) error) error {
	first := r.decider()
	if !contested || first < 0 {
		return r.each(f)
	}

	pt := &r.parts[first]
	err := f(pt)
	if parts := r.partsAfterSplit(pt, err); parts != nil {
		r.parts = slices.Replace(r.parts, first, first+1, parts...)
		return r.deciderFirst(contested, f)
	}

	if err != nil {
		return err
	}

	return r.each(func(other *part) error {
		if other == pt {
			return nil
		}
		return f(other)
	})
}

// decider returns the index of the part whose second step determines the outcome, or -1 if all limits are shadow limits.
// Attempts that see different topologies must choose the same counter, so the choice is by limit, not by shard: the first enforced
// limit in the hash slot of the request's subject (see plan.subjectSlot), or else the first enforced limit.
func (r *round) decider() int {
	subject := r.subjectSlot()
	at := slices.IndexFunc(r.matches, func(m policy.Match) bool { return !m.Limit.Shadow && m.Limit.Home.Slot == subject })
	if at < 0 {
		at = slices.IndexFunc(r.matches, func(m policy.Match) bool { return !m.Limit.Shadow })
	}
	return slices.IndexFunc(r.parts, func(p part) bool { return slices.Contains(p.matchIndexes, at) })
}

// keep executes the second step after all groups have reserved. For a check, it confirms the reservations. For a Reserve
// call, the holds stay as they are, and recording the step only prevents another attempt from refunding them.
func (r *round) keep(ctx context.Context) error {
	// A Reserve call can skip the step if no other attempt could refund. Only an attempt with several parts ever refunds. So the
	// plan must have one part, there must have been no earlier attempt (which may have had more), and a split must be unable to
	// divide the part before a later attempt.
	alwaysOnePart := len(r.parts) == 1 && !r.replayed.Load() && !r.parts[0].divisible()
	if r.ttl != 0 && (!r.Idempotent || alwaysOnePart) {
		return nil
	}

	err := r.deciderFirst(r.Idempotent, func(pt *part) error {
		if !pt.reservedAny() {
			return nil
		}

		id := r.ID
		if r.ttl != 0 {
			id = 0 // matches no hold, but unlike a no-op the command detects moved counters
		}

		err := r.proposeSecondStep(ctx, pt, choiceKeep, pt.hold(id).settle(limits.Confirm, 0))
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

// proposeSecondStep proposes a second step. It ignores the cancellation of ctx, because abandoned reservations would hold tokens that
// other requests need.
func (r *round) proposeSecondStep(ctx context.Context, pt *part, choice uint64, call fsm.Call) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
	defer cancel()
	_, _, err := r.propose(ctx, r.Caller, pt, serve.CallID{Number: r.number + 1, Choice: choice}, call)
	return err
}

// nothingTaken is the error message for a first step that failed without any lasting effect.
const nothingTaken = "not all shards could reserve in time; nothing was taken"

// abort refunds the reservations after the first step has failed, and returns the error for the client.
func (r *round) abort(ctx context.Context, err error) error {
	err = fmt.Errorf("reserve: %w", err)
	if len(r.parts) == 1 { // a retry finds the reservation, if there is one
		return err
	}

	// Expired and Conflict prove that the group has not executed the first step of any attempt, because a group looks for
	// a stored result before it checks the deadline. Even then the refund must start at the decider, because an attempt
	// with a later deadline may be in progress.
	code := serve.CodeOf(err)
	neverExecuted := code == fsm.Expired || code == fsm.Conflict
	refundIsFinal := r.refund(ctx, r.Idempotent)

	// Another attempt of the same request may have taken the tokens.
	if r.Idempotent && !neverExecuted && (!refundIsFinal || r.mayHaveTaken()) {
		return fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
	}

	// A first step that is executed late only makes a reservation that soon expires, so the outcome is known. The cause is
	// not wrapped, or the error would still match ErrOutcomeUnknown.
	if errors.Is(err, fsm.ErrOutcomeUnknown) && !r.leavesLongHold() {
		return serve.Errorf(serve.Unavailable, "%s: %s", nothingTaken, err.Error())
	}
	return err
}

// mayHaveTaken reports whether an earlier attempt may have taken the tokens with a single take command, before a split
// separated the parts. That is ruled out once any part's shard has responded, because the shard would have returned the stored
// result.
func (r *round) mayHaveTaken() bool {
	return r.ttl == 0 && !slices.ContainsFunc(r.parts, func(p part) bool { return p.time != 0 })
}

// leavesLongHold reports whether a first step that is executed after the refund would leave a long-lived hold: a reservation with
// the client's TTL, or a concurrency slot.
func (r *round) leavesLongHold() bool {
	return r.ttl != 0 || slices.ContainsFunc(r.parts, func(p part) bool { return len(p.holdOn(r.ID, p.isSlot).keys) > 0 })
}

// refund executes the second step when not all groups have reserved. decided reports whether a group with an enforced
// limit has recorded a refund or a denial, after which no attempt can keep its reservations. Errors are ignored, because a
// reservation that cannot be refunded expires.
func (r *round) refund(ctx context.Context, contested bool) (decided bool) {
	var recorded atomic.Bool
	_ = r.deciderFirst(contested, func(pt *part) error {
		// A group that has responded without reserving has nothing to refund.
		if t := &pt.result; len(t.Limits) > 0 && (!t.Allowed || !pt.reservedAny()) {
			recorded.CompareAndSwap(false, !t.Allowed)
			return nil
		}

		err := r.proposeSecondStep(ctx, pt, choiceRefund, pt.hold(r.ID).settle(limits.Charge, 0))
		if serve.CodeOf(err) == fsm.NotFound {
			err = nil // there was nothing to refund
		}

		recorded.CompareAndSwap(false, err == nil && pt.canDeny())
		return err
	})

	return recorded.Load()
}

// applyRefund corrects the remaining and used tokens in results after the reservation of part i was refunded.
func (p *plan) applyRefund(results []limits.LimitResult, i int) {
	for _, at := range p.parts[i].matchIndexes {
		if r := &results[at]; !r.Denied {
			r.Remaining += p.parts[i].weight
			r.Used -= min(p.parts[i].weight, r.Used)
		}
	}
}

// canDeny reports whether the part has an enforced (non-shadow) limit.
func (p *part) canDeny() bool {
	return slices.ContainsFunc(p.limits, func(l limits.Limit) bool { return !l.Shadow })
}

// isSlot reports whether the part's limit i is a concurrency limit, whose slots stay held after a check.
func (p *part) isSlot(i int) bool { return p.limits[i].Algorithm == limits.Concurrency }
