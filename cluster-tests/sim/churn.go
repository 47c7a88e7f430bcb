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

// minServers and maxServers bound the number of servers during churn.
const minServers, maxServers = 3, 6

// changeTimeout is the time limit for one membership change, which takes seconds if nothing fails.
const changeTimeout = 5 * time.Minute

func (c *Cluster) churn(ctx context.Context, n *nemesis) {
	h := &churn{c: c, n: n, rng: rand.New(rand.NewPCG(c.opts.Seed, 4)), down: make(chan struct{}, 1)}
	defer n.work.Wait()

	for sleep.For(ctx, time.Duration(h.rng.Int64N(int64(5*time.Second)))) == nil {
		what := "a node joins"
		change := h.join

		switch servers := len(c.list()); {
		case servers <= minServers:
		case servers >= maxServers || h.rng.IntN(2) == 0:
			what = "a node is drained and removed"
			change = h.drain
			if h.rng.IntN(2) == 0 {
				what = "a machine is lost and replaced"
				change = h.replace
			}
		}

		bounded, cancel := context.WithTimeout(context.WithoutCancel(ctx), changeTimeout) // a change that has begun runs to completion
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

// anyReady returns a ready process on a random server other than except, or nil if there is none.
func (h *churn) anyReady(except *server) *process.Process {
	list := h.c.list()
	for _, i := range h.rng.Perm(len(list)) {
		if p := list[i].running(); p != nil && list[i] != except && p.Node.Ready() == nil {
			return p
		}
	}
	return nil
}

// retry calls f on random ready nodes, skipping except, until f succeeds or ctx is done.
func (h *churn) retry(ctx context.Context, except *server, f func(ctx context.Context, p *process.Process) error) error {
	err := errors.New("no node is ready")
	for {
		if p := h.anyReady(except); p != nil {
			attemptCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
			err = f(attemptCtx, p)
			cancel()
			if err == nil {
				return nil
			}
		}

		if ctxErr := sleep.For(ctx, 500*time.Millisecond); ctxErr != nil {
			return errors.Join(err, ctxErr)
		}
	}
}

// waitReplicated waits until every shard has all its replicas. Losing machines faster than they are replaced would lose data.
func (h *churn) waitReplicated(ctx context.Context) error {
	return h.retry(ctx, nil, func(_ context.Context, p *process.Process) error { return checkReplicated(p, len(h.c.list())) })
}

// maybeKillOther sometimes kills and restarts a server other than except, in the background of a membership change.
func (h *churn) maybeKillOther(except *server) {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]
	if s == except || h.rng.IntN(3) > 0 {
		return
	}

	wait, downtime := time.Duration(h.rng.Int64N(int64(3*time.Second))), time.Duration(h.rng.Int64N(int64(10*time.Second)))
	h.n.work.Go(func() {
		time.Sleep(wait)
		h.down <- struct{}{}
		defer func() { <-h.down }()

		begin := time.Now()
		if s.kill() {
			h.n.count("kill during a change of nodes")
		}

		time.Sleep(downtime)
		s.start()

		for p := s.running(); s.up() && (p == nil || p.Node.Ready() != nil); p = s.running() {
			time.Sleep(100 * time.Millisecond)
		}

		h.n.recordSpan("kill during a change of nodes", begin, true)
	})
}

// waitActive waits until a server is an active member.
func (h *churn) waitActive(ctx context.Context, s *server) error {
	return h.retry(ctx, nil, func(_ context.Context, p *process.Process) error {
		proc := s.running()
		topology := p.Node.Topology()
		if proc == nil || topology == nil {
			return fmt.Errorf("%s has not joined", s.name)
		}

		if n, _ := topology.Node(proc.Node.ID()); n.State != catalog.Active {
			return fmt.Errorf("%s is %q", s.name, n.State)
		}
		return nil
	})
}

func (h *churn) join(ctx context.Context) error {
	s := h.c.addServer()
	s.start()
	h.maybeKillOther(s)
	return h.waitActive(ctx, s)
}

// drain moves all replicas off a node and removes it. The node's process then exits by itself.
func (h *churn) drain(ctx context.Context) error {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]

	proc := s.running()
	if proc == nil {
		return nil // another fault has stopped it
	}

	id := proc.Node.ID()
	if err := h.setNodeState(ctx, s, id, catalog.Draining, false); err != nil {
		return err
	}

	h.maybeKillOther(s)
	if err := h.setNodeState(ctx, s, id, catalog.Removed, false); err != nil {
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

// replace destroys a machine and its disk, and starts a replacement. If the replacement reuses the old node's name,
// no further action is needed. If it has a new name, replace removes the old node explicitly.
func (h *churn) replace(ctx context.Context) error {
	list := h.c.list()
	s := list[h.rng.IntN(len(list))]

	proc := s.running()
	if proc == nil {
		return nil
	}

	h.down <- struct{}{}
	defer func() { <-h.down }()

	id := proc.Node.ID()
	h.c.retire(s)
	s.kill()

	next := h.c.addServer()
	if h.rng.IntN(2) == 0 {
		next.node = s.node
		next.start()
	} else {
		next.start()
		if err := h.setNodeState(ctx, s, id, catalog.Removed, true); err != nil {
			return err
		}
	}

	if err := h.waitActive(ctx, next); err != nil {
		return err
	}
	return h.waitReplicated(ctx)
}

// setNodeState changes the state of s's node in the catalog, through any other node.
func (h *churn) setNodeState(ctx context.Context, s *server, id string, state catalog.NodeState, force bool) error {
	err := h.retry(ctx, s, func(ctx context.Context, p *process.Process) error {
		return p.Node.SetNode(ctx, id, state, force, "churn")
	})
	if err != nil {
		return fmt.Errorf("set the state of %s to %s: %w", s.name, state, err)
	}
	return nil
}

// retire permanently removes a server from the simulation.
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

// isRemoved reports whether err says that a node stopped because it was removed from its cluster.
func isRemoved(err error) bool { return errors.Is(err, node.ErrRemoved) }
