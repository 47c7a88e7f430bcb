package ingest

import (
	"context"
	"sync"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// maxMetrics limits the metrics per database. It is a soft limit: nodes that add metrics concurrently can exceed it.
const maxMetrics = 20_000

const errTooManyMetrics = "the database has 20,000 metrics already: delete some, or use another database"

// namesTTL is how long a node caches the metric names of a database.
const namesTTL = 10 * time.Second

// names caches the metric names of recently used databases to enforce maxMetrics. It is safe for concurrent use.
type names struct {
	store *store.Store

	mu   sync.Mutex
	byID map[string]*nameSet
}

type nameSet struct {
	// lock guards hashes. It is a channel so that waiting can be canceled.
	lock      chan struct{}
	createdAt time.Time
	hashes    map[uint64]bool // hashes of the metrics' partition keys; nil until loaded from the shards
}

func newNames(s *store.Store) *names { return &names{store: s, byID: make(map[string]*nameSet)} }

func (n *names) setOf(d database.Database) *nameSet {
	n.mu.Lock()
	defer n.mu.Unlock()

	if set := n.byID[string(d.ID)]; set != nil && time.Since(set.createdAt) < namesTTL {
		return set
	}

	for id, set := range n.byID {
		if time.Since(set.createdAt) >= namesTTL {
			delete(n.byID, id)
		}
	}

	set := &nameSet{lock: make(chan struct{}, 1), createdAt: time.Now()}
	n.byID[string(d.ID)] = set
	return set
}

// admit reports whether the metric exists or may be created. A metric with metadata but no samples may be created only while the
// database has fewer than maxMetrics/2 metrics.
func (n *names) admit(ctx context.Context, d database.Database, name string, isOnlyMetadata bool) (bool, error) {
	set := n.setOf(d)
	select {
	case set.lock <- struct{}{}:
		defer func() { <-set.lock }()
	case <-ctx.Done():
		return false, ctx.Err()
	}

	if set.hashes == nil {
		all, err := n.store.MetricNames(ctx, d, store.Unmetered)
		if err != nil {
			return false, err
		}

		set.hashes = make(map[uint64]bool, len(all))
		for _, named := range all {
			set.hashes[xxh3.Hash(named.Partition)] = true
		}
	}

	hash := xxh3.Hash(d.Partition(name))
	limit := maxMetrics
	if isOnlyMetadata {
		limit /= 2
	}
	if len(set.hashes) < limit {
		set.hashes[hash] = true
	}
	return set.hashes[hash], nil
}
