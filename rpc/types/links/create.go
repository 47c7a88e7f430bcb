package links

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// linkOf builds the link that a validated request describes. The caller adds the hash of a new password.
func linkOf(req *pb.CreateRequest, d *pb.Domain) *pb.Link {
	imported := req.Imported
	return &pb.Link{
		ShortCode: req.Alias, Domain: domains.StoredName(d), LongUrl: req.LongUrl, ExpiresAt: req.ExpiresAt, UserId: req.UserId,
		Title: req.Title, Tags: req.Tags, RedirectStatus: req.RedirectStatus, MaxClicks: req.MaxClicks, Active: req.Active,
		Rules: req.Rules, ForwardQuery: req.ForwardQuery, Utm: req.Utm,
		CreatedAt: imported.GetCreatedAt(), Clicks: imported.GetClicks(), TakedownReason: imported.GetTakedownReason(),
		Private: &pb.Private{PasswordHash: imported.GetPasswordHash()},
	}
}

// planCreate plans a create request that arrived in an SDK frame. The common case is a single command inside that frame,
// so a random code must hash to the frame's shard. A request with a password or with reuse takes the slow path, service.create.
func (s *service) planCreate(req *pb.CreateRequest, who serve.RequestIdentity) (serve.Step, error) {
	slow := handlerStep(who, req, s.create)
	if req.Password != "" || req.Reuse || allowImported(who.Principal, req) != nil {
		return slow, nil //nolint:nilerr // the slow path checks again and returns the error
	}

	d, err := s.checkCreate(req, origin{})
	if err != nil {
		return serve.Step{}, err
	}

	cmd := &pb.Insert{Link: linkOf(req, d)}
	slot := routing.Slot(req.Alias)
	if req.Alias == "" {
		slots, ok := serve.SlotsOf(s.node, who.Frame.Shard)
		if !ok {
			return serve.Step{}, serve.ErrNoTopology
		}
		slot = slots.First
		s.drawFor(cmd, slots, cmp.Or(req.CodeLength, d.CodeLength), 1)
	}

	// Send the command even if no code could be drawn: an earlier attempt may have succeeded, and the shard has its result.
	return s.withFastPath(slot, shards.Call(links.OpInsert, cmd), slow), nil
}

// create serves REST and gRPC requests, and is the slow path of planCreate.
func (s *service) create(ctx context.Context, req *pb.CreateRequest) (*pb.Link, error) {
	d, err := s.checkCreate(req, originOf(ctx))
	if err := cmp.Or(allowImported(access.From(ctx), req), err); err != nil {
		return nil, err
	}

	l, err := s.insert(ctx, s.begin(ctx), req, d, s.singleFinder())
	if err != nil {
		return nil, err
	}

	s.warnIfExpired(ctx, req.ExpiresAt)
	return s.toResponse(l, originOf(ctx)), nil
}

// warnIfExpired adds a warning to the response if the expiry time is in the past.
func (s *service) warnIfExpired(ctx context.Context, at *timestamppb.Timestamp) {
	if at != nil && at.AsTime().Before(serve.Now(s.node)) {
		serve.Warnf(ctx, "expires_at has passed, so the link rejects its visitors")
	}
}

// insert executes a validated create request and returns the stored link.
func (s *service) insert(ctx context.Context, seq *shards.Request, req *pb.CreateRequest, d *pb.Domain, f finder) (*pb.Link, error) {
	l := linkOf(req, d)
	hash, err := s.passwords.Hash(ctx, req.Password)
	if err != nil {
		return nil, err
	}

	l.Private.PasswordHash = cmp.Or(hash, l.Private.PasswordHash)
	cmd := &pb.Insert{Link: l, Reuse: req.Reuse && links.ReuseTerm(l) != ""}

	if req.Alias != "" {
		out, renamed, err := seq.TakeCode(ctx, req.Alias, links.OpInsert, cmd)
		// If the alias belongs to a renamed link, the alias's shard stores only a pointer to it, so check for reuse here.
		if renamed != nil && cmd.Reuse && links.Interchangeable(renamed, l) {
			return renamed, nil
		}
		return out.GetLink(), err
	}

	return s.insertDrawn(ctx, seq, cmd, cmp.Or(req.CodeLength, d.CodeLength), f)
}

// finder searches all shards for links to reuse.
type finder struct {
	// topology is the topology from before the search began. It lets insertDrawn detect a concurrent split.
	topology *catalog.Topology
	// find returns the newest link of any shard that can be used in place of l, or nil.
	find func(ctx context.Context, l *pb.Link) (*pb.Link, error)
}

// singleFinder returns a finder that queries all shards for each link.
func (s *service) singleFinder() finder { return finder{s.node.Topology(), s.findReusable} }

// termsPerQuery bounds the work of one query in a shard.
const termsPerQuery = 2048

// batchFinder returns a finder for links with the given index terms (see links.ReuseTerm). It looks up all terms in advance, because
// querying every shard for every link would be too slow. The links that it finds have an address but no settings.
func (s *service) batchFinder(ctx context.Context, terms [][]byte) (finder, error) {
	slices.SortFunc(terms, bytes.Compare)
	before := s.node.Topology()

	newest := make(map[string]*pb.Link)
	for chunk := range slices.Chunk(slices.CompactFunc(terms, bytes.Equal), termsPerQuery) {
		err := serve.EachShard(ctx, s.node, shards.Call(links.OpReusables, &pb.Terms{Terms: chunk}), func(_ uint32, body []byte) error {
			var found pb.Terms
			err := found.UnmarshalVT(body)

			for i, l := range found.Links {
				term := string(found.Terms[i])
				if other := newest[term]; other == nil || bytes.Compare(links.Position(l), links.Position(other)) < 0 {
					newest[term] = l
				}
			}
			return err
		})
		if err != nil {
			return finder{}, err
		}
	}

	return finder{before, func(_ context.Context, l *pb.Link) (*pb.Link, error) {
		return proto.CloneOf(newest[links.ReuseTerm(l)]), nil
	}}, nil
}

// findReusable returns the newest link in any shard that can be used in place of l, or nil.
func (s *service) findReusable(ctx context.Context, l *pb.Link) (found *pb.Link, err error) {
	err = serve.EachShard(ctx, s.node, shards.Call(links.OpReusable, l), func(_ uint32, body []byte) error {
		var out pb.Outcome
		err := out.UnmarshalVT(body)
		if out.Link != nil && (found == nil || bytes.Compare(links.Position(out.Link), links.Position(found)) < 0) {
			found = out.Link
		}
		return err
	})
	return found, err
}

const (
	// maxAttempts is the number of commands that a request may spend on finding a free code. All their results must fit into
	// the client's deduplication window.
	maxAttempts = fsm.MaxWindow - 1
	// codesPerRetry is the number of random codes in each attempt after the first.
	codesPerRetry = 128
)

// insertDrawn creates a link with a random code. It picks a slot, makes two attempts in the shard that owns it, and then moves on to
// other shards.
// A retried request draws different codes but visits the same slots, whose shards return the original results.
//
// With reuse, the first slot is a hash of the link's index term (links.ReuseTerm). Concurrent requests for the same link therefore
// reach the same shard, which checks again before it creates the link. If that shard has split since the search began, the link may be
// in the other shard that resulted from the split, so the search is repeated.
func (s *service) insertDrawn(ctx context.Context, seq *shards.Request, cmd *pb.Insert, length uint32, f finder) (*pb.Link, error) {
	slot := uint16(seq.ID)
	needSearch := cmd.Reuse
	if cmd.Reuse {
		slot = uint16(xxh3.HashString(links.ReuseTerm(cmd.Link)))
	}

	for attempt, numCodes := 0, 1; attempt < maxAttempts; {
		shard, err := serve.ShardIn(f.topology, slot)
		if err != nil {
			return nil, err
		}

		if needSearch {
			if cmd.Found, err = f.find(ctx, cmd.Link); err != nil {
				return nil, err
			}

			// A request that may be retried needs a command even if a link was found, to record the result. Otherwise a retry could
			// find a different link, or the command of an earlier attempt could still create one.
			if cmd.Found != nil && !seq.Idempotent {
				return cmd.Found, nil
			}
		}

		s.drawFor(cmd, shard.Slots(), length, numCodes)
		var out pb.Outcome
		err = seq.Do(ctx, shard.ID, links.OpInsert, cmd, &out)
		switch {
		case serve.CodeOf(err) == fsm.Moved && len(s.node.Topology().Shards) > len(f.topology.Shards):
			// The shard has split. Repeat this attempt with the new topology.
			f = s.singleFinder()
			needSearch = cmd.Reuse
			continue
		case err != nil:
			return out.Link, err
		case out.Link != nil:
			return out.Link, nil
		}

		// All drawn codes were taken.
		if attempt > 0 {
			slot = nextSlot(f.topology, slot)
		}

		attempt++
		numCodes = codesPerRetry
		needSearch = false
	}

	return nil, fsm.Errorf(fsm.Conflict, "almost all codes of %d characters are taken: use a greater code_length", length)
}

// nextSlot returns the slot to try when the codes near slot are exhausted. The result lies in the slot range of the next initial shard,
// where the initial shards are those with which the cluster was created. Splits do not affect the result, so a retried request visits
// the same slots.
func nextSlot(t *catalog.Topology, slot uint16) uint16 {
	next := shards.InitialRange(t, shards.InitialRange(t, slot).Last+1)
	return next.First + uint16(xxh3.HashSeed(nil, uint64(slot))%(uint64(next.Last-next.First)+1))
}
