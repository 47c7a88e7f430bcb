package limits

import (
	"context"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/limits"
	"github.com/holdfastdb/holdfast/rpc/access"
	pb "github.com/holdfastdb/holdfast/rpc/holdfastpb"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Record implements the service.
func (l *service) Record(ctx context.Context, q *pb.RecordRequest) (*pb.RecordResponse, error) {
	if q.Tokens == 0 || q.Tokens > limits.MaxRate || q.Tokens < -limits.MaxRate {
		return nil, serve.Invalidf("tokens must be 1 to %d, or negative to return tokens", limits.MaxRate)
	}
	weight, sign := uint32(q.Tokens), int64(1)
	if q.Tokens < 0 {
		weight, sign = uint32(-q.Tokens), -1
	}
	p, err := l.planFor(namesOf(ctx, access.Write), &pb.CheckRequest{
		ClientId: q.ClientId, ApiKey: q.ApiKey, Resource: q.Resource, Ip: q.Ip, Region: q.Region, Policies: q.Policies, Weight: &weight,
	}, l.planIn)
	if err != nil {
		return nil, err
	}
	c, err := serve.CallerOf(ctx, l.node, q)
	if err != nil {
		return nil, err
	}
	d, err := record(ctx, p, sign, c)
	if err != nil {
		return nil, err
	}
	return &pb.RecordResponse{Limits: l.answer(p, true, d.results, d.now).Limits}, nil
}

// record charges the weights of a plan, or returns them if sign is -1. After an error, some groups may have done so.
func record(ctx context.Context, p *plan, sign int64, c serve.Caller) (decision, error) {
	recorded := make([][]limits.LimitResult, len(p.parts))
	times := make([]fsm.Time, len(p.parts))
	err := p.each(func(i int) error {
		part := &p.parts[i]
		q := limits.RecordRequest{Tokens: sign * int64(part.weight), Limits: part.limits}
		out, err := c.Propose(ctx, part.group, serve.CallID{Number: 1}, fsm.Call{Type: limits.TypeID, Op: limits.OpRecord, Body: q.Append(nil)})
		if err != nil {
			return err
		}
		body, err := serve.Only(out)
		if err != nil {
			return err
		}
		t, err := limits.DecodeTakeResult(body)
		recorded[i], times[i] = t.Limits, out.Time
		return err
	})
	d := decision{allowed: true, results: make([]limits.LimitResult, len(p.matches))}
	for i := range recorded {
		d.results = p.place(d.results, i, recorded[i])
		d.now = max(d.now, times[i])
	}
	return d, err
}
