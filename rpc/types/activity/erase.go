package activity

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/question"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

func (s *service) erase(ctx context.Context, p *project.Project, q *pb.EraseActivityPersonRequest) (*pb.ActivityDeletions, error) {
	if err := question.CheckID(q.Id); err != nil {
		return nil, err
	}
	alias := ""
	switch cmp.Or(q.Mode, pb.Erase) {
	case pb.Erase:
	case pb.Anonymize:
		alias = "anonymized-" + strings.ToLower(rand.Text())
	default:
		return nil, serve.Invalidf("mode %.64q: use erase or anonymize", q.Mode)
	}
	caller, err := serve.CallerOf(ctx, s.env.Node, q)
	if err != nil {
		return nil, err
	}
	// The first partition decides on the alias, so that a person stays one even if the deletion has to be repeated.
	first, err := s.forget(ctx, caller, p, 0, q.Id, alias)
	if err != nil {
		return nil, err
	}
	if alias != "" {
		alias = first.Alias
	}
	pending := make([]uint32, len(p.Partitions))
	err = store.EachPartition(ctx, p, func(ctx context.Context, i int, _ []byte) (err error) {
		done := first
		if i > 0 {
			done, err = s.forget(ctx, caller, p, i, q.Id, alias)
		}
		pending[i] = pendingIn(done.GetPartition())
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%w: only some partitions have the deletion, so repeat it: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	return &pb.ActivityDeletions{Pending: slices.Max(pending)}, nil
}

// forget marks an id and all its devices in one partition.
func (s *service) forget(ctx context.Context, caller serve.Caller, p *project.Project, i int, id, alias string) (*state.Forgotten, error) {
	hash := p.Hash(id)
	q := &state.Forget{Partition: p.Partitions[i], Hash: hash[:], Alias: alias}
	for part := i; ; part += len(p.Partitions) {
		shard, err := serve.ShardAt(s.env.Node, pages.SlotOf(q.Partition))
		if err != nil {
			return nil, err
		}
		out, err := caller.Part(s.env.Node, part).Propose(ctx, shard, serve.CallID{Number: 1}, store.Call(machine.OpForget, q))
		if err != nil {
			return nil, err
		}
		done, err := calls.Decode[state.Forgotten](serve.Only(out))
		if err != nil || !done.More {
			return done, err
		}
		q.Continues = true
	}
}

func pendingIn(p *state.Partition) uint32 { return uint32(p.GetMarked() - p.GetApplied()) }

// deletions takes the largest number of any partition, because each deletion is in all of them.
func (s *service) deletions(ctx context.Context, p *project.Project, _ *pb.ActivityRequest) (*pb.ActivityDeletions, error) {
	pending := make([]uint32, len(p.Partitions))
	err := store.EachPartition(ctx, p, func(ctx context.Context, i int, partition []byte) error {
		status, err := s.store.Status(ctx, partition)
		pending[i] = pendingIn(status.GetPartition())
		return err
	})
	return &pb.ActivityDeletions{Pending: slices.Max(pending)}, err
}

func (s *service) rejected(ctx context.Context, p *project.Project, _ *pb.ActivityRequest) (*pb.ActivityRejections, error) {
	listed, err := store.Do[state.Listed](ctx, s.store, machine.OpRejections, &state.List{Partition: p.Partitions[0]})
	if err != nil {
		return nil, err
	}
	slices.SortFunc(listed.Rejections, func(a, b *state.Rejection) int { return cmp.Compare(b.Number, a.Number) })
	r := &pb.ActivityRejections{}
	for _, one := range listed.Rejections {
		r.Events = append(r.Events, &pb.ActivityRejection{Received: event.Timestamp(one.Received), MessageId: one.MessageId, Reason: one.Reason})
	}
	return r, nil
}
