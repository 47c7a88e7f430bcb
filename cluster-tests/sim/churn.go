package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// churn continuously adds, drains, removes and replaces nodes, and kills other nodes during those changes. At most one
// server is down at a time, so clients must see nothing worse than a leader election.
type churn struct {
	c    *Cluster
	n    *nemesis
	rng  *rand.Rand
	down chan struct{} // a semaphore of one: send before taking a server down
}

// The cluster grows and shrinks between these sizes.
const leastServers, mostServers = 3, 6

// changeTime is the time limit for one change, which takes seconds if nothing fails.
const changeTime = 5 * time.Minute

func (c *Cluster) churn(ctx context.Context, n *nemesis) {
	h := &churn{c: c, n: n, rng: rand.New(rand.NewPCG(c.opts.Seed, 4)), down: make(chan struct{}, 1)}
	defer n.work.Wait()

	for sleep.For(ctx, time.Duration(h.rng.Int64N(int64(5*time.Second)))) == nil {
		what := "a node joins"
		change := h.join

		switch servers := len(c.list()); {
		case servers <= leastServers:
		case servers >= mostServers || h.rng.IntN(2) == 0:
			what = "a node is drained and removed"
			change = h.drain
			if h.rng.IntN(2) == 0 {
				what = "a machine is lost and replaced"
				change = h.replace
			}
		}

		bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), changeTime) // a change is finished even if the time is up
		err := h.waitReplicated(bounded)
		begin := time.Now()

		if err == nil {
			if c.opts.SplitTo > 0 {
				h.splitMeanwhile(ctx, what)
			}
			err = change(bounded)
		}

		cancel()
		if err != nil {
			c.fail(fmt.Errorf("%s: %w", what, err))
			return
		}

		n.count(what)
		n.recordSpan(what, begin, true)
	}
}

// any returns a ready process on any server except but.
func (h *churn) any(but *server) *process.Process {
	list := h.c.list()
	for _, i := range h.rng.Perm(len(list)) {
		if p := list[i].running(); p != nil && list[i] != but && p.Node.Ready() == nil {
			return p
		}
	}
	return nil
}

// until calls f with random nodes until it succeeds.
func (h *churn) until(ctx context.Context, but *server, f func(ctx context.Context, p *process.Process) error) error {
	err := errors.New("no node is ready")
	for {
		if p := h.any(but); p != nil {
			try, cancel := context.WithTimeout(ctx, 10*time.Second)
			err = f(try, p)
			cancel()
			if err == nil {
				return nil
			}
		}

		if stop := sleep.For(ctx, 500*time.Millisecond); stop != nil {
			return errors.Join(err, stop)
		}
	}
}

// waitReplicated waits until every shard has all its replicas. Losing machines faster than they are replaced would lose data.
func (h *churn) waitReplicated(ctx context.Context) error {
	return h.until(ctx, nil, func(_ context.Context, p *process.Process) error { return spread(p, len(h.c.list())) })
}

// disturb sometimes kills another server during a change, and starts it again.
func (h *churn) disturb(but *server) {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]
	if s == but || h.rng.IntN(3) > 0 {
		return
	}

	wait, absence := time.Duration(h.rng.Int64N(int64(3*time.Second))), time.Duration(h.rng.Int64N(int64(10*time.Second)))
	h.n.work.Go(func() {
		time.Sleep(wait)
		h.down <- struct{}{}
		defer func() { <-h.down }()

		begin := time.Now()
		if s.kill() {
			h.n.count("kill during a change of nodes")
		}

		time.Sleep(absence)
		s.start()

		for p := s.running(); s.up() && (p == nil || p.Node.Ready() != nil); p = s.running() {
			time.Sleep(100 * time.Millisecond)
		}

		h.n.recordSpan("kill during a change of nodes", begin, true)
	})
}

// active waits until a server is an active member.
func (h *churn) active(ctx context.Context, s *server) error {
	return h.until(ctx, nil, func(_ context.Context, p *process.Process) error {
		of := s.running()
		known := p.Node.Topology()
		if of == nil || known == nil {
			return fmt.Errorf("%s has not joined", s.name)
		}

		if n, _ := known.Node(of.Node.ID()); n.State != catalog.Active {
			return fmt.Errorf("%s is %q", s.name, n.State)
		}
		return nil
	})
}

func (h *churn) join(ctx context.Context) error {
	s := h.c.addServer()
	s.start()
	h.disturb(s)
	return h.active(ctx, s)
}

// drain moves all replicas off a node and removes it. The node's process then exits by itself.
func (h *churn) drain(ctx context.Context) error {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]

	of := s.running()
	if of == nil {
		return nil // another fault has stopped it
	}

	id := of.Node.ID()
	if err := h.set(ctx, s, id, catalog.Draining, false); err != nil {
		return err
	}

	h.disturb(s)
	if err := h.set(ctx, s, id, catalog.Removed, false); err != nil {
		return err
	}

	for s.up() {
		if err := sleep.For(ctx, 100*time.Millisecond); err != nil {
			return fmt.Errorf("%s was removed but is still running: %w", s.name, err)
		}
	}

	h.c.retire(s)
	return nil
}

// replace destroys a machine and its disk, and starts a replacement. The replacement either reuses the name, which needs
// no further action, or has a new name, in which case the old node is removed explicitly.
func (h *churn) replace(ctx context.Context) error {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]

	of := s.running()
	if of == nil {
		return nil
	}

	h.down <- struct{}{}
	defer func() { <-h.down }()

	id := of.Node.ID()
	h.c.retire(s)
	s.kill()

	next := h.c.addServer()
	if h.rng.IntN(2) == 0 {
		next.node = s.node
		next.start()
	} else {
		next.start()
		if err := h.set(ctx, s, id, catalog.Removed, true); err != nil {
			return err
		}
	}

	if err := h.active(ctx, next); err != nil {
		return err
	}
	return h.waitReplicated(ctx)
}

func (h *churn) set(ctx context.Context, s *server, id string, state catalog.NodeState, force bool) error {
	err := h.until(ctx, s, func(ctx context.Context, p *process.Process) error {
		return p.Node.SetNode(ctx, id, state, force, "churn")
	})
	if err != nil {
		return fmt.Errorf("set the state of %s to %s: %w", s.name, state, err)
	}
	return nil
}

// retire removes a server from the cluster for good.
func (c *Cluster) retire(s *server) {
	s.mu.Lock()
	s.retired = true
	s.mu.Unlock()

	c.mu.Lock()
	defer c.mu.Unlock()

	var rest []*server
	for _, other := range c.servers {
		if other != s {
			rest = append(rest, other)
		}
	}

	c.servers = rest
}

// removed reports whether a node ended because it was removed from its cluster.
func removed(err error) bool { return errors.Is(err, node.ErrRemoved) }
