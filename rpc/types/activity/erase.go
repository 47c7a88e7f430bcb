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
	"github.com/holdfastdb/holdfast/rpc/types/activity/query"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

func (s *service) erase(ctx context.Context, p *project.Project, q *pb.EraseActivityPersonRequest) (*pb.ActivityDeletions, error) {
	if err := query.CheckID(q.Id); err != nil {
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

	d := &deletion{service: s, caller: caller, project: p, pending: make([]uint32, len(p.Partitions))}
	inEffect, err := d.everywhere(ctx, q.Id, alias)
	if err == nil && alias == "" && inEffect != "" { // the person was anonymized before
		d.rounds++
		_, err = d.everywhere(ctx, inEffect, "")
	}
	return &pb.ActivityDeletions{Pending: slices.Max(d.pending)}, err
}

// deletion is one call of ErasePerson.
type deletion struct {
	*service
	caller  serve.Caller
	project *project.Project
	pending []uint32 // by partition
	// rounds is the number of ids that it has finished.
	rounds int
}

// everywhere marks an id in all partitions, and returns the alias that its marker has.
func (d *deletion) everywhere(ctx context.Context, id, alias string) (inEffect string, _ error) {
	// The first partition decides on the alias, so that a person stays one even if the deletion has to be repeated.
	inEffect, err := d.forget(ctx, 0, id, alias)
	if err != nil {
		return "", err
	}
	if alias != "" {
		alias = inEffect
	}

	err = store.EachPartition(ctx, d.project, func(ctx context.Context, i int, _ []byte) (err error) {
		if i > 0 {
			_, err = d.forget(ctx, i, id, alias)
		}
		return err
	})
	if err != nil {
		return "", fmt.Errorf("%w: only some partitions have the deletion, so repeat it: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	return inEffect, nil
}

// forget marks an id and all its devices in one partition.
func (d *deletion) forget(ctx context.Context, i int, id, alias string) (inEffect string, _ error) {
	asUser := d.project.Hash(project.ForUser, id)
	asDevice := d.project.Hash(project.ForDevice, id)
	q := &state.Forget{Partition: d.project.Partitions[i], Hash: asUser[:], Alias: alias}
	if d.project.PartitionOf(id) == i {
		q.AnonymousHash = asDevice[:]
	}

	const maxRounds = 2
	for step := i; ; step += len(d.pending) {
		shard, err := serve.ShardAt(d.env.Node, pages.SlotOf(q.Partition))
		if err != nil {
			return "", err
		}

		own := d.caller.Part(d.env.Node, step*maxRounds+d.rounds)
		out, err := own.Propose(ctx, shard, serve.CallID{Number: 1}, store.Call(machine.OpForget, q))
		if err != nil {
			return "", err
		}

		done, err := calls.Decode[state.Forgotten](serve.Only(out))
		if d.pending[i] = pendingIn(done.GetPartition()); err != nil || !done.More {
			return done.GetAlias(), err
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
