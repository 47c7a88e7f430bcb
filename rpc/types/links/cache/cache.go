// Package cache keeps visited links in the memory of a node.
//
// While the links of a shard have visitors, the node asks the shard which links have changed, and drops them. An answer
// confirms all other links for a limited time, counted from when the query was sent. Links that are not confirmed are
// read from their shard. Unknown codes are not cached, so a new link works at once.
//
// An answer only confirms the slots that the shard still has, so a split drops the copies of its links. Both halves
// continue the parent's revisions, so a link that was read before a split can be confirmed by either.
package cache

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// queryTimeout is long enough for an election.
const queryTimeout = 4 * time.Second

// Key is the address of a link. Domain is empty for the default domain.
type Key struct{ Domain, Code string }

// Cache has copies of links. It is safe for concurrent use.
type Cache struct {
	node      serve.Node
	staleness time.Duration
	start     time.Time // times are durations since start, on the monotonic clock
	table     *table
	flights   singleflight.Group
	lookups   atomic.Uint64

	ctx  context.Context // ends with Close
	stop context.CancelFunc
	work sync.WaitGroup

	mu     sync.Mutex
	shards map[uint32]*shard
}

// shard describes the copies of the links that one shard stores.
type shard struct {
	id         uint32
	refreshing atomic.Bool

	mu            sync.Mutex    // held to change the fields below, and to add a link
	slots         fsm.Slots     // include all copies of this generation
	revision      uint64        // links that changed up to this revision were dropped
	invalidations uint64        // calls of Invalidate
	until         atomic.Int64  // the time until which the copies are confirmed
	generation    atomic.Uint32 // grows to drop all copies
}

// New returns a cache whose links are at most staleness out of date. Close must be called to stop it.
func New(n serve.Node, staleness time.Duration, maxBytes int) *Cache {
	c := &Cache{node: n, staleness: staleness, start: time.Now(), table: newTable(maxBytes), shards: make(map[uint32]*shard)}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// Close ends all queries.
func (c *Cache) Close() {
	c.mu.Lock()
	c.stop()
	c.mu.Unlock()
	c.work.Wait()
}

// Bytes returns the estimated size of the cache.
func (c *Cache) Bytes() int { return c.table.size() }

// Lookups returns the number of times that a shard was asked for a link.
func (c *Cache) Lookups() uint64 { return c.lookups.Load() }

// Get returns the confirmed copy of a link, or nil. It never waits for a shard.
func (c *Cache) Get(k Key, now time.Time) *Link {
	l := c.table.get(k)
	if l == nil {
		return nil
	}

	at := now.Sub(c.start)
	left := time.Duration(l.shard.until.Load()) - at
	if left < c.staleness/2 {
		c.startRefresh(l.shard)
	}

	// A refresh drops links before it confirms the rest, so dropped and generation must be read after until.
	if left <= 0 || l.dropped.Load() || l.generation != l.shard.generation.Load() {
		return nil
	}
	return l
}

// Load reads a link from its shard and keeps a copy. Concurrent calls share a query, but not one that was sent before the
// call: it could miss a change that was already acknowledged.
func (c *Cache) Load(ctx context.Context, k Key) (*Link, error) {
	type flight struct {
		number uint64
		link   *Link
	}

	for before := c.lookups.Load(); ctx.Err() == nil; {
		v, err, _ := c.flights.Do(k.Domain+"/"+k.Code, func() (any, error) {
			number := c.lookups.Add(1)
			l, err := c.lookup(k)
			return flight{number, l}, err
		})
		if f, _ := v.(flight); f.number > before || (err != nil && serve.CodeOf(err) != fsm.NotFound) {
			return f.link, err
		}
	}

	return nil, ctx.Err()
}

func (c *Cache) lookup(k Key) (*Link, error) {
	ctx, cancel := context.WithTimeout(c.ctx, queryTimeout)
	defer cancel()

	out, err := shards.Lookup(ctx, c.node, &pb.Address{Domain: k.Domain, Code: k.Code})
	if err != nil {
		return nil, err
	}

	slot := shards.Home(out.Link)
	home, err := shards.Owner(c.node.Topology(), slot)
	if err != nil {
		return nil, err
	}

	l := Compact(out.Link)
	s := c.shard(home, out.Revision)

	s.mu.Lock()
	defer s.mu.Unlock()

	if out.Revision >= s.revision && s.slots.Has(slot) { // otherwise, a refresh may already have passed a change of this link
		l.shard, l.generation = s, s.generation.Load()
		c.table.put(Key{k.Domain, strings.Clone(k.Code)}, l) // the code is part of a request line
	}
	return l, nil
}

// shard returns the state of a shard. A new state begins at the given revision, and is not confirmed.
func (c *Cache) shard(of *catalog.Shard, revision uint64) *shard {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shards[of.ID] == nil {
		c.shards[of.ID] = &shard{id: of.ID, slots: of.Slots(), revision: revision}
	}
	return c.shards[of.ID]
}

// Forget drops the copy of a link.
func (c *Cache) Forget(k Key) { c.table.remove(k) }

// Invalidate stops using the copies from shards with any of the slots, until a later query confirms them.
func (c *Cache) Invalidate(slots fsm.Slots) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, s := range c.shards {
		s.mu.Lock()
		if shards.Overlap(s.slots, slots) {
			s.invalidations++
			s.until.Store(0)
		}
		s.mu.Unlock()
	}
}

func (c *Cache) startRefresh(s *shard) {
	if s.refreshing.Load() || s.refreshing.Swap(true) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() == nil {
		c.work.Go(func() {
			defer s.refreshing.Store(false)
			c.refresh(s)
		})
	}
}

// refresh drops the links that have changed and confirms the others. If it fails, the next visitor starts it again.
func (c *Cache) refresh(s *shard) {
	ctx, cancel := context.WithTimeout(c.ctx, queryTimeout)
	defer cancel()

	s.mu.Lock()
	since := s.revision
	invalidations := s.invalidations
	s.mu.Unlock()

	sent := time.Since(c.start)
	var changes pb.Changes
	answer, covered, err := serve.QueryShard(ctx, c.node, s.id, shards.Call(links.OpChanges, &pb.ChangesQuery{Since: since}))
	if err != nil || changes.UnmarshalVT(answer) != nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if changes.Lost || covered != s.slots {
		s.generation.Add(1)
	}

	for _, a := range changes.Changed {
		c.table.remove(Key{a.Domain, a.Code})
	}

	s.revision = changes.Revision
	s.slots = covered
	if s.invalidations == invalidations {
		s.until.Store(int64(sent + c.staleness))
	}
}
