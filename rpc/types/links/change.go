package links

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// beginAt starts the commands of a request for one link.
func (s *service) beginAt(ctx context.Context, q proto.Message, domain, code string) (*shards.Request, *pb.Address, error) {
	a, err := s.domains.AddressFor(access.From(ctx), access.Write, domain, code)
	if err != nil {
		return nil, nil, err
	}

	a.KeepTakenDown = shards.KeepTakenDown(access.From(ctx))
	r, err := s.begin(ctx, q)
	return r, a, err
}

// change executes a command on the link at an address, and returns when the change applies on all live nodes.
func (s *service) change(ctx context.Context, r *shards.Request, a *pb.Address, op uint8, c shards.Message) (*pb.Link, error) {
	out, err := r.At(ctx, a, op, c)
	if err != nil {
		return nil, err
	}
	s.site.Spread(ctx, fsm.OneSlot(shards.Home(out.Link)))
	return s.show(out.Link, originOf(ctx)), nil
}

func (s *service) planUpdate(q *pb.UpdateRequest, w serve.Who) (serve.Step, error) {
	return handled(w, q, s.update), nil
}

func (s *service) update(ctx context.Context, q *pb.UpdateRequest) (*pb.Link, error) {
	if err := s.checkUpdate(q, originOf(ctx)); err != nil {
		return nil, err
	}

	r, a, err := s.beginAt(ctx, q, q.Domain, q.ShortCode)
	if err != nil {
		return nil, err
	}

	warnOfExpiry(ctx, q.ExpiresAt)
	c := &pb.Edit{Address: a, Update: proto.CloneOf(q)}
	c.Update.ShortCode = ""
	c.Update.Domain = ""

	c.Update.Password = nil
	if q.Password != nil {
		hash, err := s.passwords.Hash(ctx, *q.Password)
		if err != nil {
			return nil, err
		}
		c.PasswordHash = &hash
	}

	if q.Alias != nil && *q.Alias != q.ShortCode {
		return s.rename(ctx, r, c)
	}

	c.Update.Alias = nil
	return s.change(ctx, r, a, links.OpEdit, c)
}

// rename executes an edit with a new code. Package fsm/types/links describes the steps.
func (s *service) rename(ctx context.Context, r *shards.Request, c *pb.Edit) (*pb.Link, error) {
	a := c.Address
	before, err := r.At(ctx, a, links.OpLocate, a)
	if err != nil {
		return nil, err
	}

	a.Ref, c.Epoch = links.RefOf(before.Link), before.Link.Private.GetEpoch()
	claim := &pb.Claim{Code: *c.Update.Alias, Pointer: &pb.Pointer{Ref: a.Ref, Epoch: c.Epoch}}
	if _, _, err := r.Take(ctx, claim.Code, links.OpClaim, claim); err != nil {
		return nil, err
	}

	l, err := s.change(ctx, r, a, links.OpEdit, c)
	if err == nil && links.Renamed(before.Link) {
		s.tidy(ctx, a)
	}
	return l, err
}

// tidyTime is how long a request that has succeeded may take to delete a pointer.
const tidyTime = time.Second

// tidy deletes the pointer under a code that a link has left. If that fails, the pointer stays without effect until a
// request needs the code.
func (s *service) tidy(ctx context.Context, left *pb.Address) {
	ctx, cancel := context.WithTimeout(ctx, tidyTime)
	defer cancel()
	out, err := shards.Once(s.node).By(ctx, left.Code, links.OpLookup, &pb.Address{Domain: left.Domain, Code: left.Code})
	if err == nil && proto.Equal(out.Pointer.GetRef(), left.Ref) {
		_, _ = shards.Reclaim(ctx, s.node, &pb.Claim{Code: left.Code, Pointer: out.Pointer})
	}
}

func (s *service) takeDown(ctx context.Context, q *pb.TakeDownRequest) (*pb.Link, error) {
	if err := serve.CheckText("reason", q.Reason); err != nil {
		return nil, err
	}

	r, a, err := s.beginAt(ctx, q, q.Domain, q.ShortCode)
	if err != nil {
		return nil, err
	}

	reason := cmp.Or(q.Reason, "no reason given")
	if q.Lift {
		reason = ""
	}
	return s.change(ctx, r, a, links.OpEdit, &pb.Edit{Address: a, TakedownReason: &reason})
}

func (s *service) planDelete(q *pb.DeleteRequest, w serve.Who) (serve.Step, error) {
	return handled(w, q, s.remove), nil
}

func (s *service) remove(ctx context.Context, q *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	r, a, err := s.beginAt(ctx, q, q.Domain, q.ShortCode)
	if err != nil {
		return nil, err
	}

	if _, err := s.change(ctx, r, a, links.OpRemove, a); err != nil {
		return nil, err
	}
	if a.Ref != nil {
		s.tidy(ctx, a)
	}
	return &pb.DeleteResponse{}, nil
}

// eraseTime is how long one call of EraseUser begins further commands.
const eraseTime = 3 * time.Second

func (s *service) eraseUser(ctx context.Context, q *pb.EraseUserRequest) (*pb.EraseUserResponse, error) {
	if err := checkUser(q.UserId); err != nil {
		return nil, err
	}

	var (
		mu sync.Mutex
		r  pb.EraseUserResponse
	)

	begun := time.Now()
	err := serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) error {
		deleted, more, err := s.eraseIn(ctx, shard, q.UserId, begun)
		mu.Lock()
		defer mu.Unlock()
		r.Deleted += deleted
		r.More = r.More || more
		return err
	})

	return &r, err
}

func (s *service) eraseIn(ctx context.Context, shard uint32, user string, begun time.Time) (deleted uint32, more bool, err error) {
	slots, _ := serve.SlotsOf(s.node, shard) // before the commands, because a split takes some away
	defer s.site.Spread(ctx, slots)

	c := &pb.Erase{UserId: user, KeepTakenDown: shards.KeepTakenDown(access.From(ctx))}
	for again := true; again; again = more && time.Since(begun) < eraseTime {
		var step pb.Erased
		if err := shards.Once(s.node).Do(ctx, shard, links.OpErase, c, &step); err != nil {
			return 0, false, err
		}

		var tidied sync.WaitGroup
		for _, a := range step.Renamed {
			tidied.Go(func() { s.tidy(ctx, a) })
		}
		tidied.Wait()

		deleted += step.Deleted
		more = step.More
	}

	return deleted, more, nil
}

func checkUser(id string) error {
	if id == "" {
		return serve.Invalidf("user_id is missing")
	}
	return serve.CheckText("user_id", id)
}
