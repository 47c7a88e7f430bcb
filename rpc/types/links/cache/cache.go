// Package cache keeps recently visited links in a node's memory, with bounded staleness.
//
// # Validation
//
// Cached links are validated per shard, not per link. While the links of a shard have visitors, the node polls the shard
// for the links that have changed since the last known revision, and drops those. The query is a linearizable read, so its result
// confirms that all other cached links were up to date when the query was sent. This works like a lease: the confirmation expires one
// staleness interval after that time. Without a confirmation, Get misses and the caller reads the link from its shard with Load.
// Unknown codes are not cached, so a new link works immediately.
//
// # Splits
//
// A result confirms only the slots that the shard still owns, so a split drops all links cached from that shard. Both resulting shards
// continue the parent's revision sequence, so either can confirm a link that was read before the split.
//
// # Concurrency
//
// The lock order is Cache.mu, shard.mu, stripe.mu, and no lock is held during a query. A hit takes only a stripe's read
// lock and otherwise uses atomics, unless it starts a refresh. At most one refresh goroutine runs per shard, and Close
// waits for all of them.
//
// cache.go has the validation protocol, table.go the map and its eviction, and link.go the cached form of a link.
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

// Cache is a read-through cache of links. It is safe for concurrent use.
type Cache struct {
	node      serve.Node
	staleness time.Duration
	start     time.Time // times are durations since start, on the monotonic clock
	table     *table
	flights   singleflight.Group // merges concurrent lookups of one key
	lookups   atomic.Uint64      // number of lookups begun; also orders them, see Load

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu     sync.Mutex // guards shards, and keeps refreshes from starting after Close
	shards map[uint32]*shard
}

// shard is the validation state of the cached links from one shard.
type shard struct {
	id         uint32
	refreshing atomic.Bool

	mu             sync.Mutex    // held to change the fields below or add a link; Get reads the atomics lock-free
	slots          fsm.SlotRange // covers all cached links of the current generation
	revision       uint64        // links that changed up to this revision have been dropped
	invalidations  uint64        // counts Invalidate calls, so that a refresh notices a concurrent one
	confirmedUntil atomic.Int64  // when the confirmation expires, as a duration since Cache.start
	generation     atomic.Uint32 // incremented to drop all cached links at once
}

// New returns a cache whose links are at most staleness out of date. Close must be called to stop it.
func New(n serve.Node, staleness time.Duration, maxBytes int) *Cache {
	c := &Cache{node: n, staleness: staleness, start: time.Now(), table: newTable(maxBytes), shards: make(map[uint32]*shard)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// Close cancels all queries and waits for the refresh goroutines.
func (c *Cache) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.wg.Wait()
}

// Bytes returns the estimated size of the cache.
func (c *Cache) Bytes() int { return c.table.size() }

// Lookups returns the number of times that a link was read from its shard.
func (c *Cache) Lookups() uint64 { return c.lookups.Load() }

// Get returns a cached link, or nil if the link is not cached or not confirmed. It never waits for a shard.
func (c *Cache) Get(k Key, now time.Time) *Link {
	l := c.table.get(k)
	if l == nil {
		return nil
	}

	// Refresh ahead of the expiry, so that popular links never miss.
	elapsed := now.Sub(c.start)
	remaining := time.Duration(l.shard.confirmedUntil.Load()) - elapsed
	if remaining < c.staleness/2 {
		c.startRefresh(l.shard)
	}

	// A refresh drops links before it confirms the rest, so dropped and generation must be read after confirmedUntil.
	if remaining <= 0 || l.dropped.Load() || l.generation != l.shard.generation.Load() {
		return nil
	}
	return l
}

// Load reads a link from its shard and caches it. Concurrent calls share a query (singleflight). However, a call does not
// accept a link or a NotFound error from a query that began before the call, because that query could have missed an
// acknowledged change.
func (c *Cache) Load(ctx context.Context, k Key) (*Link, error) {
	type flight struct {
		number uint64 // value of Cache.lookups when the query began
		link   *Link
	}

	for before := c.lookups.Load(); ctx.Err() == nil; {
		v, err, _ := c.flights.Do(k.Domain+"/"+k.Code, func() (any, error) {
			number := c.lookups.Add(1)
			l, err := c.lookup(k)
			return flight{number, l}, err
		})
		f, _ := v.(flight)
		fresh := f.number > before
		failed := err != nil && serve.CodeOf(err) != fsm.NotFound
		if fresh || failed {
			return f.link, err
		}
	}

	return nil, ctx.Err()
}

// lookup reads a link from its shard and caches it if that is safe. Several visitors may wait for the result, so the
// query uses the cache's context instead of a request's.
func (c *Cache) lookup(k Key) (*Link, error) {
	ctx, cancel := context.WithTimeout(c.ctx, queryTimeout)
	defer cancel()

	out, err := shards.Lookup(ctx, c.node, &pb.Address{Domain: k.Domain, Code: k.Code})
	if err != nil {
		return nil, err
	}

	slot := shards.HomeSlot(out.Link)
	home, err := serve.ShardIn(c.node.Topology(), slot)
	if err != nil {
		return nil, err
	}

	l := FromStored(out.Link)
	s := c.shard(home, out.Revision)

	s.mu.Lock()
	defer s.mu.Unlock()

	// If a refresh has advanced past the revision of this read, it may already have processed a change to this link. No later refresh
	// would then drop the stale copy, so it must not be cached.
	if out.Revision >= s.revision && s.slots.Has(slot) {
		l.shard = s
		l.generation = s.generation.Load()
		c.table.put(Key{k.Domain, strings.Clone(k.Code)}, l) // the clone avoids retaining the whole request line
	}
	return l, nil
}

// shard returns the validation state of a shard. If there is none, it creates an unconfirmed one at the given revision.
func (c *Cache) shard(owner *catalog.Shard, revision uint64) *shard {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shards[owner.ID] == nil {
		c.shards[owner.ID] = &shard{id: owner.ID, slots: owner.Slots(), revision: revision}
	}
	return c.shards[owner.ID]
}

// Forget drops a link from the cache.
func (c *Cache) Forget(k Key) { c.table.remove(k) }

// Invalidate revokes the confirmation of every shard that overlaps slots. Get misses for their links until a refresh that
// starts after this call has finished.
func (c *Cache) Invalidate(slots fsm.SlotRange) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, s := range c.shards {
		s.mu.Lock()
		if shards.Overlap(s.slots, slots) {
			s.invalidations++
			s.confirmedUntil.Store(0)
		}
		s.mu.Unlock()
	}
}

// startRefresh starts a refresh in the background, unless one is running or the cache is closed.
func (c *Cache) startRefresh(s *shard) {
	// Load before Swap, so that the many visitors who find a refresh running do not write to a shared CPU cache line.
	if s.refreshing.Load() || s.refreshing.Swap(true) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() == nil {
		c.wg.Go(func() {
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

	sentAt := time.Since(c.start)
	var changes pb.Changes
	body, ownedSlots, err := serve.QueryShard(ctx, c.node, s.id, shards.Call(links.OpChanges, &pb.ChangesQuery{Since: since}))
	if err != nil {
		return
	}
	if err := changes.UnmarshalVT(body); err != nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	// Drop everything if the shard no longer remembers all changes, or if it has split.
	if changes.Lost || ownedSlots != s.slots {
		s.generation.Add(1)
	}

	for _, a := range changes.Changed {
		c.table.remove(Key{a.Domain, a.Code})
	}

	s.revision = changes.Revision
	s.slots = ownedSlots

	// If Invalidate was called in the meantime, the query result may predate the change that caused the invalidation.
	if s.invalidations == invalidations {
		s.confirmedUntil.Store(int64(sentAt + c.staleness))
	}
}
