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
func (l *service) Reset(ctx context.Context, req *pb.LimitResetRequest) (*pb.LimitResetResponse, error) {
	p, err := l.planFor(namesOf(ctx, access.Write), checkOf(req.ClientId, req.ApiKey, req.Resource, req.Ip, req.Region, req.PolicyId), l.resolveLimits)
	if err != nil {
		return nil, err
	}

	reset := resetMatches
	if req.ApiKey+req.Resource+req.Ip+req.Region+req.PolicyId == "" && serve.AllHaveLevel(l.node, fsm.RulesLevel) {
		reset = l.resetClient
	}

	n, err := reset(ctx, p, serve.CallerOf(ctx, l.node))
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
	// Send one command per hash slot. If a command covered several slots and their shard then split, both resulting shards would
	// return its stored result to a retry, and the number of reset counters would be doubled.
	p.parts = p.bySlot()

	var count atomic.Uint32
	err := p.each(func(pt *part) error {
		id := serve.CallID{Number: 1 + uint64(pt.matchIndexes[0])}
		h := pt.hold(0)
		reset := limits.ResetRequest{Keys: h.keys, Homes: h.homes}
		body, _, err := p.propose(ctx, c, pt, id, fsm.Call{Type: limits.TypeID, Op: limits.OpReset, Body: reset.Append(nil)})
		if err != nil {
			return err
		}

		r, err := limits.DecodeResetResult(body)
		count.Add(r.Reset)
		return err
	})

	return count.Load(), err
}

// resetClient resets all counters of the plan's client, whatever their policies and resources. All of them are in the
// client's hash slot.
func (l *service) resetClient(ctx context.Context, p *plan, c serve.Caller) (count uint32, _ error) {
	home := p.subjectSlot()
	var id serve.CallID
	propose := func(op uint8, request []byte) (body []byte, err error) {
		id.Number++
		slotPlan, err := l.planHold(&hold{keys: make([]limits.Key, 1), homes: []uint16{home}})
		if err != nil {
			return nil, err
		}

		err = slotPlan.each(func(pt *part) (err error) {
			body, _, err = slotPlan.propose(ctx, c, pt, id, fsm.Call{Type: limits.TypeID, Op: op, Body: request})
			return err
		})
		return body, err
	}

	// For policies whose scope is just the client, the counter keys can be computed directly.
	for keys := range slices.Chunk(l.resolver.ClientKeys(p.request.Client), limits.MaxLimits) {
		body, err := propose(limits.OpReset, (&limits.ResetRequest{Keys: keys, Homes: slices.Repeat([]uint16{home}, len(keys))}).Append(nil))
		if err != nil {
			return 0, err
		}

		r, err := limits.DecodeResetResult(body)
		if err != nil {
			return 0, err
		}
		count += r.Reset
	}

	// The other counters are found through the shard's index of counters by owning client, one batch per command.
	for req := (limits.ResetOwnerRequest{Home: home, Owner: policy.Owner(p.request.Client)}); ; {
		body, err := propose(limits.OpResetOwner, req.Append(nil))
		if err != nil {
			return 0, err
		}

		var r limits.ResetOwnerResult
		if err := r.Decode(body); err != nil {
			return 0, err
		}

		if count, req.From = count+r.Reset, r.Next; r.Next == (limits.Key{}) {
			return count, nil
		}
	}
}
