package limits

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Record implements the service.
func (l *service) Record(ctx context.Context, req *pb.RecordRequest) (*pb.RecordResponse, error) {
	if req.Tokens == 0 || req.Tokens > limits.MaxRate || req.Tokens < -limits.MaxRate {
		return nil, serve.Invalidf("tokens must be 1 to %d, or negative to return tokens", limits.MaxRate)
	}

	weight := uint32(req.Tokens)
	sign := int64(1)
	if req.Tokens < 0 {
		weight = uint32(-req.Tokens)
		sign = -1
	}

	p, err := l.planFor(namesOf(ctx, access.Write), &pb.CheckRequest{
		ClientId: req.ClientId, ApiKey: req.ApiKey, Resource: req.Resource, Ip: req.Ip, Region: req.Region, Policies: req.Policies, Weight: &weight,
	}, l.resolveLimits)
	if err != nil {
		return nil, err
	}

	d, err := record(ctx, p, sign, serve.CallerOf(ctx, l.node))
	if err != nil {
		return nil, err
	}
	return &pb.RecordResponse{Limits: l.response(p, true, d.results, d.now).Limits}, nil
}

// record charges each limit in the plan its weight in tokens, even beyond the limit, or credits the tokens if sign is -1. It is not
// atomic: after an error, some shards may have applied it.
func record(ctx context.Context, p *plan, sign int64, c serve.Caller) (decision, error) {
	err := p.each(func(pt *part) error {
		req := limits.RecordRequest{Tokens: sign * int64(pt.weight), Limits: pt.limits}
		body, out, err := p.propose(ctx, c, pt, serve.CallID{Number: 1}, fsm.Call{Type: limits.TypeID, Op: limits.OpRecord, Body: req.Append(nil)})
		if err != nil {
			return err
		}

		pt.time = out.Time
		pt.result, err = limits.DecodeTakeResult(body)
		return err
	})
	return p.merge(), err
}
