package links

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// beginAt returns the shards.Request and the address for a change to one link. The address carries the client's permissions,
// which the shard checks against the link's owner.
func (s *service) beginAt(ctx context.Context, domain, code string) (*shards.Request, *pb.Address, error) {
	a, err := s.domains.AddressFor(access.From(ctx), access.Write, domain, code)
	if err != nil {
		return nil, nil, err
	}

	a.KeepTakenDown = shards.KeepTakenDown(access.From(ctx))
	return s.begin(ctx), a, nil
}

// change executes a command on the link at an address. It returns once no live node serves a stale copy of the link.
func (s *service) change(ctx context.Context, seq *shards.Request, a *pb.Address, op uint8, cmd proto.Message) (*pb.Link, error) {
	out, err := seq.DoAtAddress(ctx, a, op, cmd)
	if err != nil {
		return nil, err
	}

	s.site.Invalidate(ctx, fsm.OneSlot(shards.HomeSlot(out.Link)))
	return s.toResponse(out.Link, originOf(ctx)), nil
}

// update applies the fields that the request sets or clears. If the request sets a new alias, update renames the link.
func (s *service) update(ctx context.Context, req *pb.UpdateRequest) (*pb.Link, error) {
	if err := s.checkUpdate(req, originOf(ctx)); err != nil {
		return nil, err
	}

	seq, a, err := s.beginAt(ctx, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	s.warnIfExpired(ctx, req.ExpiresAt)

	// The command goes into the Raft log, so it carries a hash in place of the password.
	edit := &pb.Edit{Address: a, Update: proto.CloneOf(req)}
	edit.Update.ShortCode = ""
	edit.Update.Domain = ""
	edit.Update.Password = nil
	if req.Password != nil {
		hash, err := s.passwords.Hash(ctx, *req.Password)
		if err != nil {
			return nil, err
		}
		edit.PasswordHash = &hash
	}

	if req.Alias != nil && *req.Alias != req.ShortCode {
		return s.rename(ctx, seq, edit)
	}

	edit.Update.Alias = nil
	return s.change(ctx, seq, a, links.OpEdit, edit)
}

// rename executes an edit that changes the link's code. fsm/types/links/rename.go describes the protocol.
func (s *service) rename(ctx context.Context, seq *shards.Request, edit *pb.Edit) (*pb.Link, error) {
	// Read the link's identity and epoch.
	a := edit.Address
	before, err := seq.DoAtAddress(ctx, a, links.OpLocate, a)
	if err != nil {
		return nil, err
	}

	a.Ref = links.RefOf(before.Link)
	edit.Epoch = before.Link.Private.GetEpoch()

	// Reserve the new code by storing a pointer to the link under it. The pointer does not resolve until the edit commits.
	claim := &pb.Claim{Code: *edit.Update.Alias, Pointer: &pb.Pointer{Ref: a.Ref, Epoch: edit.Epoch}}
	if _, _, err := seq.TakeCode(ctx, claim.Code, links.OpClaim, claim); err != nil {
		return nil, err
	}

	// Commit. If the link had been renamed before, the pointer under its previous code is now stale.
	l, err := s.change(ctx, seq, a, links.OpEdit, edit)
	if err == nil && links.Renamed(before.Link) {
		s.deleteStalePointer(ctx, a)
	}
	return l, err
}

// pointerCleanupTimeout limits how long a request that has already succeeded spends on deleting a stale pointer.
const pointerCleanupTimeout = time.Second

// deleteStalePointer deletes the pointer stored under a link's former code. It is best effort: a stale pointer has no
// effect, and the next request that needs the code deletes it.
func (s *service) deleteStalePointer(ctx context.Context, former *pb.Address) {
	ctx, cancel := context.WithTimeout(ctx, pointerCleanupTimeout)
	defer cancel()

	out, err := shards.OneShot(s.node).DoByCode(ctx, former.Code, links.OpLookup, &pb.Address{Domain: former.Domain, Code: former.Code})
	if err == nil && proto.Equal(out.Pointer.GetRef(), former.Ref) {
		_, _ = shards.Reclaim(ctx, s.node, &pb.Claim{Code: former.Code, Pointer: out.Pointer})
	}
}

// takeDown sets or lifts a takedown. A link is taken down as long as its takedown reason is not empty.
func (s *service) takeDown(ctx context.Context, req *pb.TakeDownRequest) (*pb.Link, error) {
	if err := serve.CheckText("reason", req.Reason); err != nil {
		return nil, err
	}

	seq, a, err := s.beginAt(ctx, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	reason := cmp.Or(req.Reason, "no reason given")
	if req.Lift {
		reason = ""
	}
	return s.change(ctx, seq, a, links.OpEdit, &pb.Edit{Address: a, TakedownReason: &reason})
}

func (s *service) remove(ctx context.Context, req *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	seq, a, err := s.beginAt(ctx, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	if _, err := s.change(ctx, seq, a, links.OpRemove, a); err != nil {
		return nil, err
	}
	if a.Ref != nil { // the link was reached through a pointer
		s.deleteStalePointer(ctx, a)
	}
	return &pb.DeleteResponse{}, nil
}

// eraseTimeLimit is the time after which one EraseUser call starts no further commands.
const eraseTimeLimit = 3 * time.Second

// eraseUser deletes a user's links in all shards. If time runs out, the response sets More and the client calls again.
func (s *service) eraseUser(ctx context.Context, req *pb.EraseUserRequest) (*pb.EraseUserResponse, error) {
	if err := check.StoredUserID(req.UserId); err != nil {
		return nil, err
	}

	var (
		mu   sync.Mutex // guards resp
		resp pb.EraseUserResponse
	)

	start := time.Now()
	err := serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) error {
		deleted, more, err := s.eraseInShard(ctx, shard, req.UserId, start)

		mu.Lock()
		defer mu.Unlock()
		resp.Deleted += deleted
		resp.More = resp.More || more
		return err
	})

	return &resp, err
}

// eraseInShard deletes a user's links in one shard, a batch at a time, until none is left or eraseTimeLimit has passed since
// start.
func (s *service) eraseInShard(ctx context.Context, shard uint32, user string, start time.Time) (deleted uint32, more bool, err error) {
	// Read the slot range to invalidate before the commands run, because a concurrent split would narrow it.
	slots, _ := serve.SlotsOf(s.node, shard)
	defer s.site.Invalidate(ctx, slots)

	cmd := &pb.Erase{UserId: user, KeepTakenDown: shards.KeepTakenDown(access.From(ctx))}
	for again := true; again; again = more && time.Since(start) < eraseTimeLimit {
		var erased pb.Erased
		step := shards.Begin(s.node, serve.StepCaller(ctx, s.node, fmt.Sprint("erase in shard ", shard)))
		if err := step.Do(ctx, shard, links.OpErase, cmd, &erased); err != nil {
			return 0, false, err
		}

		var cleanups sync.WaitGroup
		for _, a := range erased.Renamed {
			cleanups.Go(func() { s.deleteStalePointer(ctx, a) })
		}
		cleanups.Wait()

		deleted += erased.Deleted
		more = erased.More
	}

	return deleted, more, nil
}
