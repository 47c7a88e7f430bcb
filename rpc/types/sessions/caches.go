package sessions

import (
	"slices"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// caches lists the followers that may be validation caches of SDKs.
type caches struct {
	mu      sync.Mutex
	byShard map[uint32][]*follower
}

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

// uncacheMoved is called before a validation that an SDK sent to a shard. If the session has moved, the validation is
// forwarded, but the SDK still expects the logout on the stream of the shard that it asked, whose pongs would keep the
// result fresh. So that stream gets an event first, which removes the result. This also protects SDKs that know nothing
// of splits.
//
// Other streams need no event: a stream from before the split, or from another leader, answers no more pings.
func (s *service) uncacheMoved(asked uint32, k sessions.Key) {
	if shard, err := serve.ShardAt(s.node, k.Slot()); err == nil && shard == asked {
		return
	}

	events := []fsm.Event{sessions.Changed(k)}
	s.caches.mu.Lock()
	defer s.caches.mu.Unlock()

	for _, f := range s.caches.byShard[asked] {
		f.applied(0, 0, events)
	}
}
