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

// checksumEvery is how often replicas compare their states by default. watchEvery is how often each node is observed.
const (
	checksumEvery = 5 * time.Second
	watchEvery    = 4 * time.Second
)

// watched is what was observed of the nodes while they ran.
type watched struct {
	mu   sync.Mutex
	runs []*watchedRun
	sums map[sumAt]sumOf
	// compared counts the hashes that were compared with another replica's at the same entry.
	compared int
}

type watchedRun struct {
	name     string
	server   *server
	follower check.Follower // used by one goroutine until the cluster has stopped
}

type sumAt struct {
	group uint32
	index uint64
}

type sumOf struct {
	hash uint64
	by   string
}

// follow observes a node's copy of the catalog and the hashes of its replicas while the node runs.
func (p *processRun) follow(ctx context.Context) {
	c := p.s.c
	c.watch.mu.Lock()
	one := &watchedRun{name: fmt.Sprintf("%s, run %d", p.s.name, len(c.watch.runs)+1), server: p.s}
	c.watch.runs = append(c.watch.runs, one)
	c.watch.mu.Unlock()

	compared := make(map[uint32]uint64) // last observed entry, by group
	for sleep.For(ctx, watchEvery) == nil {
		view := p.process.Node.CatalogView()
		err := errors.Join(one.follower.Read(view), view.Close())
		if err != nil && p.disk.Failures() == 0 && p.alive() {
			c.violate(check.KindWatch, "%s: %v", one.name, err)
		}

		for group := range c.shards() + 1 {
			g, ok := p.process.Node.Group(group)
			if !ok {
				continue
			}

			status := g.Status()
			if status.Diverged != 0 {
				c.violate(check.KindAgreement, "%s found %d times that replicas of group %d differ", one.name, status.Diverged, group)
				return
			}

			if status.Sum.Index > compared[group] {
				compared[group] = status.Sum.Index
				c.compareSum(one.name, group, status.Sum)
			}
		}
	}
}

func (c *Cluster) compareSum(name string, group uint32, sum fsm.Sum) {
	c.watch.mu.Lock()
	defer c.watch.mu.Unlock()

	if c.watch.sums == nil {
		c.watch.sums = make(map[sumAt]sumOf)
	}

	at := sumAt{group, sum.Index}
	first, seen := c.watch.sums[at]
	if !seen {
		c.watch.sums[at] = sumOf{sum.Hash, name}
		return
	}

	c.watch.compared++
	if first.hash != sum.Hash {
		c.violate(check.KindAgreement, "group %d: the states of %s and %s differ at entry %d", group, first.by, name, sum.Index)
	}
}

// judgeWatches compares the changes of the catalog that all processes saw. It is called when all have ended. All must
// have seen the same changes, without gaps, and those that ran until the end must have seen the last one.
func (c *Cluster) judgeWatches(r *Report) {
	seen := make(map[string][]check.Change)
	last := make(map[*server]*watchedRun)
	for _, one := range c.watch.runs {
		seen[one.name] = one.follower.Seen()
		last[one.server] = one
		r.Watched += len(seen[one.name])
	}

	r.Violations = append(r.Violations, check.Watches(seen)...)
	var newest uint64

	for s := range last {
		if !slices.Contains(c.list(), s) { // the server has left the cluster
			delete(last, s)
		}
	}

	for _, one := range last {
		newest = max(newest, one.follower.At())
	}

	for _, one := range last {
		if at := one.follower.At(); at != newest {
			c.violate(check.KindWatch, "%s has seen the catalog only up to revision %d at the end, others up to %d", one.name, at, newest)
		}
	}

	r.Sums = c.watch.compared
}
