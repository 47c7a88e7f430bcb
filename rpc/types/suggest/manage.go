package suggest

import (
	"context"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

// eachPartition calls f with each partition number, running several calls concurrently.
func eachPartition(f func(i int) error) error {
	const concurrency = 4
	var all errgroup.Group
	all.SetLimit(concurrency)

	for i := range machine.Partitions {
		all.Go(func() error { return f(i) })
	}
	return all.Wait()
}

func (s *service) putIndex(ctx context.Context, req *pb.SuggestIndex) (*pb.SuggestIndex, error) {
	old, stored, err := s.indexes.Put(ctx, req)
	if err != nil {
		return nil, err
	}

	// Stricter settings must take effect on all nodes at once.
	becamePrivate := old.GetIndex().GetPublic() && !stored.GetPublic()
	if becamePrivate || stored.GetMaxStale() < old.GetIndex().GetMaxStale() {
		s.copies.Invalidate(ctx, old)
	}

	return stored, s.tickets.EnsureKey(ctx) // so that CreateTicket has nothing to write
}

func (s *service) deleteIndex(ctx context.Context, req *pb.DeleteSuggestIndexRequest) (*pb.SuggestDone, error) {
	return &pb.SuggestDone{}, s.indexes.Delete(ctx, req, func(x index.Index) error {
		s.copies.Invalidate(ctx, x)
		return eachPartition(func(i int) error {
			_, err := index.Do[state.Empty](ctx, s.env.Node, machine.OpDrop, &state.Ref{Partition: x.Partition(i)})
			return err
		})
	})
}

func (s *service) putRule(ctx context.Context, x index.Index, req *pb.SuggestRule) (*pb.SuggestRule, error) {
	if err := s.indexes.PutRule(ctx, req); err != nil {
		return nil, err
	}

	s.copies.Invalidate(ctx, x)
	if req.Text != "" && s.rulesOf(x).IsBanned(req.Text, normal.Form(req.Text)) {
		serve.Warnf(ctx, "the text is banned, so the rule has no effect")
	}
	return req, nil
}

func (s *service) deleteRule(ctx context.Context, x index.Index, req *pb.SuggestRuleRequest) (*pb.SuggestDone, error) {
	if err := s.indexes.DeleteRule(ctx, req); err != nil {
		return nil, err
	}

	s.copies.Invalidate(ctx, x)
	return &pb.SuggestDone{}, nil
}
