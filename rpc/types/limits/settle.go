package limits

import (
	"context"
	"errors"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// settle commits or refunds the reservation, or releases the concurrency slots, identified by token, on every shard involved. An
// error on one shard does not stop the others, and a retry settles the remaining shards.
func (l *service) settle(ctx context.Context, kind tokenKind, token string, actual uint32) (result limits.SettleResult, err error) {
	holds, err := l.holdsOf(namesOf(ctx, access.Write), kind, token)
	if err != nil {
		return result, err
	}

	plans := make([]*plan, len(holds))
	for i := range holds {
		if plans[i], err = l.planHold(&holds[i]); err != nil {
			return result, err
		}
	}

	c := serve.CallerOf(ctx, l.node)
	var s settlement
	for i, p := range plans {
		send := func(pt *part) error {
			body, _, err := p.propose(ctx, c, pt, serve.CallID{Number: uint64(i + 1)}, pt.hold(holds[i].id).settle(limits.Charge, actual))
			return s.add(body, err)
		}
		err = errors.Join(err, p.each(send))
	}

	switch {
	case err != nil:
		return s.result, err
	case s.found:
		return s.result, nil
	case kind == slots:
		return result, errReleased
	}
	return result, s.missing
}

// planHold returns a plan with one part for each shard that currently owns some of the counters in h.
func (l *service) planHold(h *hold) (*plan, error) {
	t := l.node.Topology()
	if t == nil {
		return nil, serve.ErrNoTopology
	}

	whole := part{group: h.group}
	for i, key := range h.keys {
		whole.limits = append(whole.limits, limits.Limit{Key: key, Home: limits.Home{Slot: h.homes[i], Known: true}})
		whole.matchIndexes = append(whole.matchIndexes, i)
	}

	parts, err := whole.divide(t)
	return &plan{node: l.node, parts: parts}, err
}

// settlement merges the results of the shards. Adding a result is idempotent.
type settlement struct {
	mu      sync.Mutex // guards the fields below
	result  limits.SettleResult
	found   bool  // some shard had the hold
	missing error // a shard's NotFound error, whose message suits reservations but not concurrency slots
}

func (s *settlement) add(body []byte, err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if serve.CodeOf(err) == fsm.NotFound {
		s.missing = err
		return nil
	}

	if err != nil {
		return err
	}

	r, err := limits.DecodeSettleResult(body)
	s.found = true
	s.result.Refunded = max(s.result.Refunded, r.Refunded)
	s.result.Charged = max(s.result.Charged, r.Charged)
	return err
}
