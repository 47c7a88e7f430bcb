package limits

import (
	"context"
	"slices"
	"sync/atomic"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// Reset implements the service.
func (l *service) Reset(ctx context.Context, q *pb.LimitResetRequest) (*pb.LimitResetResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), checkOf(q.ClientId, q.ApiKey, q.Resource, q.Ip, q.Region, q.PolicyId), l.resolveLimits)
	if err != nil {
		return nil, err
	}

	c, err := serve.CallerOf(ctx, l.node, q)
	if err != nil {
		return nil, err
	}

	reset := resetMatches
	if q.ApiKey+q.Resource+q.Ip+q.Region+q.PolicyId == "" && serve.AllHaveLevel(l.node, fsm.RulesLevel) {
		reset = l.resetClient
	}

	n, err := reset(ctx, p, c)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(p.matches, func(m policy.Match) bool { return blocks(&m) }) {
		serve.Warnf(ctx, "a policy still blocks these requests: a reset does not end that, but holdfast policy unassign does")
	}
	return &pb.LimitResetResponse{Reset_: n}, nil
}

// resetMatches resets the counters of a plan.
func resetMatches(ctx context.Context, p *plan, c serve.Caller) (uint32, error) {
	// Send one command per slot. If slots shared a command, both halves of a split would return its stored count, doubling
	// it.
	perSlot := len(p.parts) > 0 && p.matches[0].Limit.Home.Known
	if perSlot {
		p.parts = p.bySlot()
	}

	var count atomic.Uint32
	err := p.each(func(x *part) error {
		id, h := serve.CallID{Number: 1}, x.hold(0)
		if perSlot {
			id.Number += uint64(x.matchIndexes[0])
		}

		reset := limits.ResetRequest{Keys: h.keys, Homes: h.homes}
		body, _, err := p.propose(ctx, c, x, id, fsm.Call{Type: limits.TypeID, Op: limits.OpReset, Body: reset.Append(nil)})
		if err != nil {
			return err
		}

		r, err := limits.DecodeResetResult(body)
		count.Add(r.Reset)
		return err
	})

	return count.Load(), err
}

// resetClient resets all counters of the client of a plan, whatever their policies and resources. They have one slot.
func (l *service) resetClient(ctx context.Context, p *plan, c serve.Caller) (count uint32, _ error) {
	home := p.subjectSlot()
	var id serve.CallID
	do := func(op uint8, request []byte) (body []byte, err error) {
		id.Number++
		whole, err := l.planHold(&hold{keys: make([]limits.Key, 1), homes: []uint16{home}})
		if err != nil {
			return nil, err
		}

		err = whole.each(func(x *part) (err error) {
			body, _, err = whole.propose(ctx, c, x, id, fsm.Call{Type: limits.TypeID, Op: op, Body: request})
			return err
		})
		return body, err
	}

	for keys := range slices.Chunk(l.resolver.ClientKeys(p.request.Client), limits.MaxLimits) {
		body, err := do(limits.OpReset, (&limits.ResetRequest{Keys: keys, Homes: slices.Repeat([]uint16{home}, len(keys))}).Append(nil))
		if err != nil {
			return 0, err
		}

		r, err := limits.DecodeResetResult(body)
		if err != nil {
			return 0, err
		}
		count += r.Reset
	}

	for q := (limits.ResetOwnerRequest{Home: home, Owner: policy.Owner(p.request.Client)}); ; {
		body, err := do(limits.OpResetOwner, q.Append(nil))
		if err != nil {
			return 0, err
		}

		var r limits.ResetOwnerResult
		if err := r.Decode(body); err != nil {
			return 0, err
		}

		if count, q.From = count+r.Reset, r.Next; r.Next == (limits.Key{}) {
			return count, nil
		}
	}
}
