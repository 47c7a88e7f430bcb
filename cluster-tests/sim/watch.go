package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// checksumInterval is how often replicas compare their states by default. watchInterval is how often each node's catalog and state
// hashes are polled.
const (
	checksumInterval = 5 * time.Second
	watchInterval    = 4 * time.Second
)

// watched holds the catalog changes and state checksums observed on the nodes while they ran.
type watched struct {
	mu   sync.Mutex
	runs []*watchedRun
	sums map[checksumKey]observedChecksum
	// compared counts the hashes that were compared with another replica's at the same entry.
	compared int
}

// watchedRun holds the catalog changes that one process saw.
type watchedRun struct {
	name     string
	server   *server
	follower check.Follower // used by one goroutine until the cluster has stopped
}

type checksumKey struct {
	group uint32
	index uint64
}

type observedChecksum struct {
	hash uint64
	by   string
}

// follow polls a node's copy of the catalog and the state hashes of its replicas until ctx is done.
func (p *processRun) follow(ctx context.Context) {
	c := p.s.c
	c.watch.mu.Lock()
	run := &watchedRun{name: fmt.Sprintf("%s, run %d", p.s.name, len(c.watch.runs)+1), server: p.s}
	c.watch.runs = append(c.watch.runs, run)
	c.watch.mu.Unlock()

	compared := make(map[uint32]uint64) // log index of the last compared hash, by Raft group
	for sleep.For(ctx, watchInterval) == nil {
		view := p.process.Node.CatalogView()
		err := errors.Join(run.follower.Read(view), view.Close())
		if err != nil && p.disk.Failures() == 0 && p.alive() {
			c.violate(check.KindWatch, "%s: %v", run.name, err)
		}

		for group := range c.shards() + 1 {
			g, ok := p.process.Node.Group(group)
			if !ok {
				continue
			}

			status := g.Status()
			if status.Diverged != 0 {
				c.violate(check.KindAgreement, "%s found %d times that replicas of group %d differ", run.name, status.Diverged, group)
				return
			}

			if status.Sum.Index > compared[group] {
				compared[group] = status.Sum.Index
				c.compareSum(run.name, group, status.Sum)
			}
		}
	}
}

// compareSum compares a replica's checksum with the first one observed for the same group and index.
func (c *Cluster) compareSum(name string, group uint32, sum fsm.StateHash) {
	c.watch.mu.Lock()
	defer c.watch.mu.Unlock()

	if c.watch.sums == nil {
		c.watch.sums = make(map[checksumKey]observedChecksum)
	}

	at := checksumKey{group, sum.Index}
	first, seen := c.watch.sums[at]
	if !seen {
		c.watch.sums[at] = observedChecksum{sum.Hash, name}
		return
	}

	c.watch.compared++
	if first.hash != sum.Hash {
		c.violate(check.KindAgreement, "group %d: the states of %s and %s differ at entry %d", group, first.by, name, sum.Index)
	}
}

// checkWatches compares the catalog changes that the processes saw. Call it after all have exited. Every process must have
// seen the same changes without gaps, and those that ran until the end must have seen the last change.
func (c *Cluster) checkWatches(r *Report) {
	seen := make(map[string][]check.Change)
	last := make(map[*server]*watchedRun)
	for _, run := range c.watch.runs {
		seen[run.name] = run.follower.Seen()
		last[run.server] = run
		r.CatalogChanges += len(seen[run.name])
	}

	r.Violations = append(r.Violations, check.Watches(seen)...)
	var newest uint64

	for s := range last {
		if !slices.Contains(c.list(), s) { // the server has left the cluster
			delete(last, s)
		}
	}

	for _, run := range last {
		newest = max(newest, run.follower.Revision())
	}

	for _, run := range last {
		if at := run.follower.Revision(); at != newest {
			c.violate(check.KindWatch, "%s has seen the catalog only up to revision %d at the end, others up to %d", run.name, at, newest)
		}
	}

	r.Checksums = c.watch.compared
}
