package sessions

import (
	"slices"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// caches tracks, by shard, the Follow streams that may be feeding an SDK's validation cache.
type caches struct {
	mu      sync.Mutex
	byShard map[uint32][]*follower
}

// add registers a Follow stream of a shard, and returns a function that unregisters it.
func (c *caches) add(shard uint32, f *follower) (remove func()) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.byShard == nil {
		c.byShard = make(map[uint32][]*follower)
	}

	c.byShard[shard] = append(c.byShard[shard], f)
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.byShard[shard] = slices.DeleteFunc(c.byShard[shard], func(other *follower) bool { return other == f })
	}
}

// uncacheMoved keeps an SDK from caching a session that a split has moved out of the shard that the SDK queried. The validation is
// forwarded to the new shard, but the SDK would wait for an invalidation on the old shard's stream, and that stream's pongs would make
// the SDK treat the cached result as fresh. uncacheMoved therefore sends an invalidation on that stream before the validation runs.
// It protects SDKs that send no FollowRequest.EndSlot, and so never use a relay.
//
// Other streams need no event: a stream from before the split, or from another leader, no longer acknowledges pings.
func (s *service) uncacheMoved(queriedShard uint32, k sessions.Key) {
	if shard, err := serve.ShardAt(s.node, k.Slot()); err == nil && shard == queriedShard {
		return
	}

	events := []fsm.Event{sessions.Changed(k)}
	s.caches.mu.Lock()
	defer s.caches.mu.Unlock()

	for _, f := range s.caches.byShard[queriedShard] {
		f.applied(0, 0, events)
	}
}
