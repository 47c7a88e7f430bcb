// Package tally counts the evaluations of flags in memory until they are reported. The SDK and the nodes use it.
package tally

import (
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
)

// Interval is the time between reports.
const Interval = time.Minute

// Counter counts evaluations. It is safe for concurrent use.
type Counter struct {
	stripes    []stripe
	stripePool sync.Pool // of *stripe; makes each processor tend to reuse the same stripe
	next       atomic.Uint32
}

// stripe holds a subset of the evaluation counts. Striping reduces lock contention.
type stripe struct {
	mu    sync.Mutex
	flags map[string]*count // by flag key only, which hashes faster than project, env, key and variant together
	_     [112]byte         // keeps stripes in different cache lines
}

type name struct{ project, env, variant string }

// count is the number of evaluations of one variant. The counts for a flag key form a linked list.
type count struct {
	name
	n    uint64
	next *count
}

// New returns an empty counter.
func New() *Counter {
	c := &Counter{stripes: make([]stripe, runtime.GOMAXPROCS(0)+1)}
	for i := range c.stripes {
		c.stripes[i].flags = make(map[string]*count)
	}
	c.stripePool.New = func() any { return c.nextStripe() }
	return c
}

func (c *Counter) nextStripe() *stripe { return &c.stripes[c.next.Add(1)%uint32(len(c.stripes))] }

// Add counts n evaluations. It allocates only for a variant that was not counted recently. To bound the memory, callers
// must only count flags that exist.
func (c *Counter) Add(project, env, key, variant string, n uint64) {
	// If the stripe is locked, try the others before blocking.
	s := c.stripePool.Get().(*stripe)
	for tries := 0; !s.mu.TryLock(); tries++ {
		if s = c.nextStripe(); tries == len(c.stripes) {
			s.mu.Lock()
			break
		}
	}

	id := name{project, env, variant}
	found := s.flags[key]
	for found != nil && found.name != id {
		found = found.next
	}

	if found == nil {
		found = &count{name: id, next: s.flags[key]}
		s.flags[key] = found
	}

	found.n += n
	s.mu.Unlock()
	c.stripePool.Put(s)
}

// Flush passes all evaluation counts to send, in one or more reports per flag set. If send returns true, that report and the flag
// set's remaining reports are kept for the next Flush. To avoid double counting, send must return false if the report may have been
// recorded.
func (c *Counter) Flush(send func(*pb.UsageReport) (keep bool)) {
	type set struct{ project, env string }
	type variant struct {
		key string
		name
	}

	sums := make(map[variant]uint64)
	for i := range c.stripes {
		c.stripes[i].drain(func(key string, c *count) { sums[variant{key, c.name}] += c.n })
	}

	sets := make(map[set][]*pb.Served)
	for v, n := range sums {
		id := set{v.project, v.env}
		sets[id] = append(sets[id], &pb.Served{Key: v.key, Variant: v.variant, Count: n})
	}

	for id, all := range sets {
		keep := false
		for part := range slices.Chunk(all, pb.MaxServed) {
			if keep = keep || send(&pb.UsageReport{Project: id.project, Env: id.env, Served: part}); keep {
				for _, s := range part {
					c.Add(id.project, id.env, s.Key, s.Variant, s.Count)
				}
			}
		}
	}
}

// drain passes the counts to take and resets them. It evicts those that were already zero.
func (s *stripe) drain(take func(key string, c *count)) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for key, c := range s.flags {
		var kept *count
		for c != nil {
			next := c.next
			if c.n > 0 {
				take(key, c)
				c.n = 0
				c.next = kept
				kept = c
			}
			c = next
		}

		if s.flags[key] = kept; kept == nil {
			delete(s.flags, key)
		}
	}
}
