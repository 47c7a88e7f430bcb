package links

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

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

// linkOf returns the link that a checked request asks for, without the hash of a new password.
func linkOf(q *pb.CreateRequest, d *pb.Domain) *pb.Link {
	past := q.Imported
	return &pb.Link{
		ShortCode: q.Alias, Domain: domains.Stored(d), LongUrl: q.LongUrl, ExpiresAt: q.ExpiresAt, UserId: q.UserId,
		Title: q.Title, Tags: q.Tags, RedirectStatus: q.RedirectStatus, MaxClicks: q.MaxClicks, Active: q.Active,
		Rules: q.Rules, ForwardQuery: q.ForwardQuery, Utm: q.Utm,
		CreatedAt: past.GetCreatedAt(), Clicks: past.GetClicks(), TakedownReason: past.GetTakedownReason(),
		Private: &pb.Private{PasswordHash: past.GetPasswordHash()},
	}
}

// planCreate creates the usual link within the SDK's frame. It draws only codes that belong to the frame's shard.
func (s *service) planCreate(q *pb.CreateRequest, w serve.Who) (serve.Step, error) {
	slow := handled(w, q, s.create)
	if q.Password != "" || q.Reuse || allowImported(w.Principal, q) != nil {
		return slow, nil //nolint:nilerr // the slow path checks again, and reports the refusal
	}

	d, err := s.checkCreate(q, origin{})
	if err != nil {
		return serve.Step{}, err
	}

	c, slot := &pb.Insert{Link: linkOf(q, d)}, routing.Slot(q.Alias)
	if q.Alias == "" {
		slots, ok := serve.SlotsOf(s.node, w.Frame.Shard)
		if !ok {
			return serve.Step{}, serve.ErrNoTopology
		}
		slot = slots.First
		s.drawFor(c, slots, cmp.Or(q.CodeLength, d.CodeLength), 1)
	}

	// The command is sent even without a code, because an earlier attempt may have found one.
	return s.shortcut(slot, shards.Call(links.OpInsert, c), slow), nil
}

func (s *service) create(ctx context.Context, q *pb.CreateRequest) (*pb.Link, error) {
	d, err := s.checkCreate(q, originOf(ctx))
	if err := cmp.Or(allowImported(access.From(ctx), q), err); err != nil {
		return nil, err
	}

	r, err := s.begin(ctx, q)
	if err != nil {
		return nil, err
	}

	l, err := s.insert(ctx, r, q, d, s.singleFinder())
	if err != nil {
		return nil, err
	}

	warnOfExpiry(ctx, q.ExpiresAt)
	return s.show(l, originOf(ctx)), nil
}

// warnOfExpiry warns if a request makes a link expire in the past.
func warnOfExpiry(ctx context.Context, at *timestamppb.Timestamp) {
	if at != nil && at.AsTime().Before(time.Now()) {
		serve.Warnf(ctx, "expires_at has passed, so the link rejects its visitors")
	}
}

// insert executes a checked request, and returns the stored link.
func (s *service) insert(ctx context.Context, r *shards.Request, q *pb.CreateRequest, d *pb.Domain, f finder) (*pb.Link, error) {
	l := linkOf(q, d)
	hash, err := s.passwords.Hash(ctx, q.Password)
	if err != nil {
		return nil, err
	}

	l.Private.PasswordHash = cmp.Or(hash, l.Private.PasswordHash)
	c := &pb.Insert{Link: l, Reuse: q.Reuse && links.ReuseTerm(l) != ""}

	if q.Alias != "" {
		out, holder, err := r.Take(ctx, q.Alias, links.OpInsert, c)
		if holder != nil && c.Reuse && links.Interchangeable(holder, l) {
			return holder, nil
		}
		return out.GetLink(), err
	}
	return s.insertDrawn(ctx, r, c, cmp.Or(q.CodeLength, d.CodeLength), f)
}

// finder looks for links to reuse.
type finder struct {
	// before is the topology from before any shard was asked.
	before *catalog.Topology
	// find returns the newest link of any shard that can be used in place of l, or nil.
	find func(ctx context.Context, l *pb.Link) (*pb.Link, error)
}

// singleFinder returns a finder that asks all shards for each link.
func (s *service) singleFinder() finder { return finder{s.node.Topology(), s.findReusable} }

// termsPerQuery bounds the work of one query in a shard.
const termsPerQuery = 2048

// batchFinder returns a finder for links with the given terms. It looks them up in advance, because asking all shards
// for each link would take too long. The links that it finds have an address, but no settings.
func (s *service) batchFinder(ctx context.Context, terms [][]byte) (finder, error) {
	slices.SortFunc(terms, bytes.Compare)
	before := s.node.Topology()

	newest := make(map[string]*pb.Link)
	for some := range slices.Chunk(slices.CompactFunc(terms, bytes.Equal), termsPerQuery) {
		err := serve.EachShard(ctx, s.node, shards.Call(links.OpReusables, &pb.Terms{Terms: some}), func(_ uint32, answer []byte) error {
			var found pb.Terms
			err := found.UnmarshalVT(answer)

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

func (s *service) findReusable(ctx context.Context, l *pb.Link) (found *pb.Link, err error) {
	err = serve.EachShard(ctx, s.node, shards.Call(links.OpReusable, l), func(_ uint32, answer []byte) error {
		var out pb.Outcome
		err := out.UnmarshalVT(answer)
		if out.Link != nil && (found == nil || bytes.Compare(links.Position(out.Link), links.Position(found)) < 0) {
			found = out.Link
		}
		return err
	})
	return found, err
}

const (
	// maxAttempts is the number of commands with which a request looks for a free code.
	maxAttempts = fsm.MaxWindow - 1
	// manyCodes is the number of codes in each attempt after the first.
	manyCodes = 128
)

// insertDrawn creates a link with a random code. It tries the shard of a slot twice, and then other shards. A repeated
// request draws other codes, but asks the shards of the same slots, which return their first results.
//
// Concurrent requests to reuse the same link meet in one shard, which looks again before it creates one. If that shard
// has split since the search began, the link may be in the other half, so the search is repeated.
func (s *service) insertDrawn(ctx context.Context, r *shards.Request, c *pb.Insert, length uint32, f finder) (*pb.Link, error) {
	slot := uint16(r.ID)
	search := c.Reuse
	if c.Reuse {
		slot = uint16(xxh3.HashString(links.ReuseTerm(c.Link)))
	}

	for attempt, n := 0, 1; attempt < maxAttempts; {
		shard, err := shards.Owner(f.before, slot)
		if err != nil {
			return nil, err
		}

		if search {
			if c.Found, err = f.find(ctx, c.Link); err != nil {
				return nil, err
			}

			// A request that may be repeated needs a command even so. Otherwise the next attempt could find another link,
			// and the command of an earlier attempt could still create one.
			if c.Found != nil && !r.Named {
				return c.Found, nil
			}
		}

		s.drawFor(c, shard.Slots(), length, n)
		var out pb.Outcome
		switch err := r.Do(ctx, shard.ID, links.OpInsert, c, &out); {
		case serve.CodeOf(err) == fsm.Moved && len(s.node.Topology().Shards) > len(f.before.Shards):
			f = s.singleFinder()
			search = c.Reuse
			continue
		case err != nil || out.Link != nil:
			return out.Link, err
		case attempt > 0:
			slot = nextSlot(f.before, slot)
		}

		attempt++
		n = manyCodes
		search = false
	}

	return nil, fsm.Errorf(fsm.Conflict, "almost all codes of %d characters are taken: use a greater code_length", length)
}

// nextSlot returns a slot in the next of the shards with which the cluster began. It does not depend on splits.
func nextSlot(t *catalog.Topology, slot uint16) uint16 {
	next := shards.Original(t, shards.Original(t, slot).Last+1)
	return next.First + uint16(xxh3.HashSeed(nil, uint64(slot))%(uint64(next.Last-next.First)+1))
}
