// Package copies keeps an in-memory copy of each index that this node serves, and keeps it current by tailing the change log of each of
// the index's partitions. A change log is a sequence of numbered pages; see package pages.
package copies

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
)

// invalidateTopic is the Gather topic for invalidations. A node that receives one refreshes its copy before using it again. The payload is the
// index name.
const invalidateTopic = "suggest/confirm"

// minCopyBytes is the minimum number of bytes charged for a copy, to account for the work of keeping it current.
const minCopyBytes = 256 << 10

// Set holds a node's copies. It runs no goroutines while it is empty, and is safe for concurrent use.
type Set struct {
	// Memory is the limit for all copies together, in bytes.
	Memory int64

	node      serve.Node
	log       *slog.Logger
	indexes   *index.Set
	closeCtx  context.Context
	cancel    context.CancelFunc
	followers sync.WaitGroup
	// buildSem allows only one large tree build at a time, because a build needs several times the memory of the finished trees.
	buildSem chan struct{}
	loads    prometheus.Counter

	mu     sync.RWMutex
	byName map[string]*entry
	used   atomic.Int64 // the sum of the entries' costs, in bytes
}

// New returns an empty Set. The caller must call Close.
func New(env serve.Env, indexes *index.Set, memory int64) *Set {
	s := &Set{Memory: memory, node: env.Node, log: env.Log, indexes: indexes, buildSem: make(chan struct{}, 1), byName: make(map[string]*entry)}
	s.closeCtx, s.cancel = context.WithCancel(context.Background())
	s.loads = env.NewCounter("holdfast_suggest_loads_total", "Indexes that this node has loaded as a whole.")

	env.Node.HandleGather(invalidateTopic, func(name []byte) ([]byte, error) {
		if e := s.find(string(name)); e != nil && !inject.On(inject.IgnoreAnnouncement) {
			e.invalidate()
		}
		return []byte{1}, nil
	})

	// Rules and trends depend on the time, so a copy is outdated once a test has skipped time.
	context.AfterFunc(s.closeCtx, serve.ClockOf(env.Node).OnWake(s.invalidateAll))
	return s
}

// invalidateAll invalidates the copies on this node.
func (s *Set) invalidateAll() {
	s.mu.RLock()
	defer s.mu.RUnlock()

	for _, e := range s.byName {
		e.invalidate()
	}
}

// Close drops all copies.
func (s *Set) Close() {
	s.mu.Lock()
	s.cancel()
	s.mu.Unlock()
	s.followers.Wait()
}

// Cap returns the cap on the memory of all copies.
func (s *Set) Cap() serve.Cap {
	return serve.Cap{Name: "suggest_memory_bytes", Max: s.Memory, Used: s.used.Load}
}

// Invalidate invalidates an index on all nodes, so that they see all changes made before the call. If a node does not respond within
// two seconds, it adds a warning to the client's response.
func (s *Set) Invalidate(ctx context.Context, x index.Index) {
	missing := serve.GatherEach(ctx, s.node, invalidateTopic, []byte(x.Name()), func(string, []byte) error { return nil })
	if len(missing) > 0 {
		serve.Warnf(ctx, "the change is stored, but %s did not respond, and may serve results without it for %v", serve.JoinWords(missing, "and"), x.MaxStaleness())
	}
}

func (s *Set) find(name string) *entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.byName[name]
}

// Get returns the copy of an index, loading it if necessary. If the copy cannot be confirmed as current, the error has the kind
// serve.Unavailable.
func (s *Set) Get(ctx context.Context, x index.Index) (*Copy, error) {
	e := s.find(x.Name())
	if e == nil || !e.isFor(x) {
		if e = s.start(x); e == nil {
			return nil, errClosed
		}
	}
	return e.await(ctx, x.MaxStaleness())
}

// start returns the cache entry for an index, starting the goroutine that keeps it current (its follower) if necessary. It returns nil
// after Close.
func (s *Set) start(x index.Index) *entry {
	s.mu.Lock()
	defer s.mu.Unlock()

	e := s.byName[x.Name()]
	if e != nil && e.isFor(x) {
		return e
	}
	if s.closeCtx.Err() != nil {
		return nil
	}
	if e != nil {
		s.remove(e)
	}

	ctx, stop := context.WithCancel(s.closeCtx)
	e = newEntry(x, stop)
	s.byName[x.Name()] = e

	s.followers.Go(func() {
		(&follower{set: s, entry: e}).run(ctx)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.remove(e)
	})
	return e
}

// remove evicts a copy. The caller must hold the mutex.
func (s *Set) remove(e *entry) {
	if s.byName[e.index.Name()] == e {
		delete(s.byName, e.index.Name())
		s.used.Add(-e.cost)
	}
	e.stop()
}

// reserve sets the memory cost of a copy, and evicts other copies if necessary.
func (s *Set) reserve(e *entry, cost int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.byName[e.index.Name()] != e {
		return errClosed
	}

	cost = max(cost, min(minCopyBytes, s.Memory))
	s.used.Add(cost - e.cost)

	for e.cost = cost; s.used.Load() > s.Memory; {
		victim := s.victimFor(e)
		if victim == e || cost > s.Memory {
			s.used.Add(-cost)
			e.cost = 0
			return tooLargeError{serve.Errorf(serve.Unavailable, "this node has too little memory for the %v of the index: raise --suggest-memory, which is %v", FormatBytes(cost), FormatBytes(s.Memory))}
		}
		s.remove(victim)
	}

	return nil
}

// victimFor chooses the copy to evict for newcomer: an idle copy, or else the largest copy of the tenant that uses the most memory.
// The victim may be newcomer itself. The caller must hold the mutex.
func (s *Set) victimFor(newcomer *entry) *entry {
	now := time.Now()
	victim := newcomer

	bytesByTenant := make(map[string]int64)
	for _, e := range s.byName {
		if e.cost > 0 && e != newcomer && e.idleFor(now) >= idleAfter {
			return e
		}
		bytesByTenant[e.index.Share] += e.cost
	}

	for _, e := range s.byName {
		if cmp.Or(cmp.Compare(bytesByTenant[e.index.Share], bytesByTenant[victim.index.Share]), cmp.Compare(e.cost, victim.cost)) > 0 {
			victim = e
		}
	}
	return victim
}

// HealthIssues implements serve.Service.HealthIssues.
func (s *Set) HealthIssues() []serve.HealthIssue {
	s.mu.RLock()
	defer s.mu.RUnlock()

	for _, e := range s.byName {
		if errors.As(e.latest.Load().failure, new(tooLargeError)) && e.idleFor(time.Now()) < idleAfter {
			return []serve.HealthIssue{{Kind: "suggest_memory_full", Advice: serve.NodePlaceholder + " cannot hold all indexes of autocomplete: raise --suggest-memory"}}
		}
	}
	return nil
}

// tooLargeError reports that a copy does not fit within the memory limit and must be released.
type tooLargeError struct{ error }

// Unwrap returns the underlying error.
func (e tooLargeError) Unwrap() error { return e.error }

// FormatBytes formats a number of bytes for display, rounding up.
func FormatBytes(bytes int64) string {
	unit := int64(1 << 10)
	if bytes >= 10<<20 {
		unit = 1 << 20
	}
	return new(bytesize.Size((bytes + unit - 1) / unit * unit)).String()
}
