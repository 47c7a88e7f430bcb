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

// erase implements ErasePerson. It writes tombstones, which queries honor at once. The leader rewrites the files later.
func (s *service) erase(ctx context.Context, p *project.Project, req *pb.EraseActivityPersonRequest) (*pb.ActivityDeletions, error) {
	if err := query.CheckID(req.Id, req.Kind); err != nil {
		return nil, err
	}

	alias := ""
	switch cmp.Or(req.Mode, pb.Erase) {
	case pb.Erase:
	case pb.Anonymize:
		alias = "anonymized-" + strings.ToLower(rand.Text())
	default:
		return nil, serve.Invalidf("mode %.64q: use erase or anonymize", req.Mode)
	}

	// The client may expect a linked anonymous id to stand for its user, whose events would remain.
	if req.Kind == "" {
		user, err := s.queries.LinkedUser(ctx, p, req.Id)
		if err != nil {
			return nil, err
		}
		if user != "" {
			return nil, serve.Errorf(serve.Conflict, "the id is an anonymous id of the user %q: erase that user, or set kind to user or anonymous", user)
		}
	}

	d := &erasure{service: s, caller: serve.CallerOf(ctx, s.env.Node), project: p, kind: req.Kind, pending: make([]uint32, len(p.Partitions))}
	if req.Kind == pb.AnonymousID { // all events of a device are in one partition
		_, err := d.eraseInPartition(ctx, p.PartitionOf(req.Id), req.Id, alias)
		return &pb.ActivityDeletions{Pending: slices.Max(d.pending)}, err
	}

	storedAlias, err := d.eraseInAllPartitions(ctx, req.Id, alias)
	if err == nil && alias == "" && storedAlias != "" { // the person was anonymized before
		d.rounds++
		_, err = d.eraseInAllPartitions(ctx, storedAlias, "")
	}
	return &pb.ActivityDeletions{Pending: slices.Max(d.pending)}, err
}

// erasure holds the state of one call of ErasePerson.
type erasure struct {
	*service
	caller  serve.Caller
	project *project.Project
	kind    string   // of the id: pb.UserID, pb.AnonymousID, or "" for both
	pending []uint32 // number of erasures not yet applied to the Parquet files, by partition
	// rounds is the number of ids erased so far: 0 while erasing the requested id, and 1 while erasing its earlier alias.
	rounds int
}

// eraseInAllPartitions writes a tombstone for id in all partitions, and returns the alias in that tombstone.
func (d *erasure) eraseInAllPartitions(ctx context.Context, id, alias string) (storedAlias string, _ error) {
	// The first partition chooses the alias, so that the person keeps a single alias even if the erasure is retried.
	storedAlias, err := d.eraseInPartition(ctx, 0, id, alias)
	if err != nil {
		return "", err
	}
	if alias != "" {
		alias = storedAlias
	}

	err = store.EachPartition(ctx, d.project, func(ctx context.Context, i int, _ []byte) (err error) {
		if i > 0 {
			_, err = d.eraseInPartition(ctx, i, id, alias)
		}
		return err
	})
	if err != nil {
		return "", fmt.Errorf("%w: only some partitions have the deletion, so repeat it: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	return storedAlias, nil
}

// eraseInPartition writes tombstones for id and all its devices in partition i.
func (d *erasure) eraseInPartition(ctx context.Context, i int, id, alias string) (storedAlias string, _ error) {
	asUser := d.project.Hash(project.ForUser, id)
	asDevice := d.project.Hash(project.ForDevice, id)
	req := &state.Forget{Partition: d.project.Partitions[i], Hash: asUser[:], Alias: alias}
	if d.kind != pb.UserID && d.project.PartitionOf(id) == i {
		req.AnonymousHash = asDevice[:]
	}
	if d.kind == pb.AnonymousID {
		req.Hash = asDevice[:]
	}

	const maxRounds = 2
	for step := i; ; step += len(d.pending) {
		caller := d.caller.ForItem(d.env.Node, step*maxRounds+d.rounds)
		result, err := calls.DoOnce[state.Forgotten](ctx, d.env.Node, caller, 1, pages.SlotOf(req.Partition), store.Call(machine.OpForget, req))
		if d.pending[i] = pendingErasures(result.GetPartition()); err != nil || !result.More {
			return result.GetAlias(), err
		}
		req.Continues = true
	}
}

func pendingErasures(p *state.Partition) uint32 { return uint32(p.GetMarked() - p.GetApplied()) }

// deletions returns the number of erasures that have not yet been applied to the Parquet files. It takes the maximum over the
// partitions rather than the sum, because every erasure is recorded in all of them.
func (s *service) deletions(ctx context.Context, p *project.Project, _ *pb.ActivityRequest) (*pb.ActivityDeletions, error) {
	pending := make([]uint32, len(p.Partitions))
	err := store.EachPartition(ctx, p, func(ctx context.Context, i int, partition []byte) error {
		status, err := s.store.Status(ctx, partition)
		pending[i] = pendingErasures(status.GetPartition())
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
	resp := &pb.ActivityRejections{}
	for _, one := range listed.Rejections {
		resp.Events = append(resp.Events, &pb.ActivityRejection{Received: event.Timestamp(one.Received), MessageId: one.MessageId, Reason: one.Reason})
	}
	return resp, nil
}
