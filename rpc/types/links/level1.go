package links

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// upgrading reports whether the cluster still has a member of feature level 1. Then requests that use only the fields of
// that level are served by its operations, and all others are refused.
func (s *service) upgrading() bool { return !serve.AllHaveLevel(s.node, shards.Level) }

// stepLevel1 returns the step of an operation that answers with a link.
func stepLevel1[Q any, P serve.Request[Q]](s *service, op uint8, q P, o origin) (serve.Step, error) {
	step, err := serve.DirectStep(op, q)
	step.Finish = func(d serve.Done) (proto.Message, error) {
		if err := d.Err(); err != nil {
			return nil, err
		}
		var out pb.Outcome
		if err := shards.DecodeOutcome(d.Body, &out); err != nil {
			return nil, err
		}
		if out.Link == nil { // a node that already knows the new level began this request, and it needs further steps
			return nil, fsm.ErrTooNew
		}
		return s.show(out.Link, o), nil
	}
	return step, err
}

// runLevel1 plans and executes a request outside of a frame.
func runLevel1[Q proto.Message](ctx context.Context, n serve.Node, q Q, plan func(Q, origin) (serve.Step, error)) (*pb.Link, error) {
	step, err := plan(q, originOf(ctx))
	if err != nil {
		return nil, err
	}
	r, err := serve.Run(ctx, n, q, step, links.TypeID)
	l, _ := r.(*pb.Link)
	return l, err
}

func (s *service) createLevel1(q *pb.CreateRequest, code string, o origin) (serve.Step, error) {
	old := &pb.CreateRequest{LongUrl: q.LongUrl, Alias: q.Alias, ExpiresAt: q.ExpiresAt}
	if !proto.Equal(q, old) {
		return serve.Step{}, fsm.ErrTooNew
	}
	old.Alias = code
	return stepLevel1(s, links.OpCreate, old, o)
}

func (s *service) resolveLevel1(q *pb.ResolveRequest, o origin) (serve.Step, error) {
	if q.Domain != "" {
		return serve.Step{}, fsm.ErrTooNew
	}
	return stepLevel1(s, links.OpResolve, q, o)
}

func (s *service) updateLevel1(q *pb.UpdateRequest) (serve.Step, error) {
	if err := s.checkUpdate(q, origin{}); err != nil {
		return serve.Step{}, err
	}
	if !proto.Equal(q, &pb.UpdateRequest{ShortCode: q.ShortCode, LongUrl: q.LongUrl, ExpiresAt: q.ExpiresAt, Permanent: q.Permanent}) {
		return serve.Step{}, fsm.ErrTooNew
	}
	return stepLevel1(s, links.OpUpdate, q, origin{})
}

func deleteLevel1(q *pb.DeleteRequest) (serve.Step, error) {
	if q.Domain != "" {
		return serve.Step{}, fsm.ErrTooNew
	}
	step, err := serve.DirectStep(links.OpDelete, q)
	// The result of a repeated request can be a stored link, which must not reach the caller.
	step.Finish = func(d serve.Done) (proto.Message, error) { return &pb.DeleteResponse{}, d.Err() }
	return step, err
}
