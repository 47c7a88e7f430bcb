package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// instance is a Raft instance that counts its callers. When the library shuts down, it forgets the callers whose
// entries are in its queues, and these would wait forever. Therefore the instance is stopped only when no caller waits
// any more.
type instance struct {
	raft     *raft.Raft
	observer *raft.Observer
	// stuck is since when entries have been refused because of a leadership transfer; nil if they are accepted.
	stuck atomic.Pointer[time.Time]

	mu      sync.Mutex
	waiting int
	closing bool
	idle    chan struct{} // closed when closing is set and no caller waits
}

func newInstance(r *raft.Raft) *instance { return &instance{raft: r, idle: make(chan struct{})} }

// acquire registers a caller that is about to wait for a future. The caller must call release afterwards. acquire
// returns false if the instance is being stopped.
func (in *instance) acquire() bool {
	in.mu.Lock()
	defer in.mu.Unlock()

	if in.closing {
		return false
	}

	in.waiting++
	return true
}

func (in *instance) release() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.waiting--
	if in.closing && in.waiting == 0 {
		close(in.idle)
	}
}

// close refuses further callers.
func (in *instance) close() {
	in.mu.Lock()
	defer in.mu.Unlock()

	if in.closing {
		return
	}

	in.closing = true
	if in.waiting == 0 {
		close(in.idle)
	}
}

// stopTimeout limits the wait for answers. A leader that cannot commit steps down after a heartbeat timeout and then
// answers, so only a disk that hangs takes longer.
const stopTimeout = 10 * time.Second

var errAbandoned = errors.New("some callers that wait for entries will not get an answer")

// stop shuts the instance down when all callers have their answers.
func (in *instance) stop() error {
	in.close()
	within(stopTimeout, in.idle)
	if in.observer != nil {
		in.raft.DeregisterObserver(in.observer)
	}

	if err := in.raft.Shutdown().Error(); err != nil {
		return err
	}
	if !within(time.Second, in.idle) { // the shutdown answers most of the remaining callers
		return errAbandoned
	}
	return nil
}

// within waits until a channel is closed and reports whether that happened in time.
func within(d time.Duration, done <-chan struct{}) bool {
	t := time.NewTimer(d)
	defer t.Stop()

	select {
	case <-done:
		return true
	case <-t.C:
		return false
	}
}

// wait waits for the future or for ctx, after the caller has called acquire. It calls release when the future is
// complete, even if ctx ends earlier.
func (in *instance) wait(ctx context.Context, future raft.Future) error {
	answer := make(chan error, 1)
	go func() { // ends before the instance
		defer in.release()
		answer <- future.Error()
	}()

	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// proposed is an entry that was proposed. Its Error method must be called once, because the instance is not stopped
// before.
type proposed struct {
	raft.ApplyFuture
	in *instance // nil if the entry was not proposed
}

// append gives an entry its time and passes it to Raft.
func (g *Group) append(e *fsm.Entry, size int) proposed {
	in := g.current.Load()
	if !in.acquire() {
		return proposed{}
	}

	g.clock.stamping.RLock()
	defer g.clock.stamping.RUnlock()

	e.Time = g.clock.now()
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep || (e.Kind == fsm.TermStart && g.cfg.Level() >= fsm.RulesLevel) {
		e.Level = min(g.cfg.Level(), fsm.Level)
	}
	return proposed{in.raft.Apply(e.Append(make([]byte, 0, size)), enqueueTimeout), in}
}

func (p proposed) Error() error {
	if p.in == nil {
		return raft.ErrNotLeader
	}

	defer p.in.release()
	err := p.ApplyFuture.Error()
	p.in.checkTransfer(err)
	return err
}

// NewEntry proposes an entry without effect and does not wait for it. Raft then sends its followers the entries that
// they lack.
func (g *Group) NewEntry() {
	in := g.current.Load()
	if !in.acquire() {
		return
	}

	go func() { // ends before the instance
		defer in.release()
		e := fsm.Entry{Kind: fsm.NoopEntry}
		_ = in.raft.Apply(e.Append(nil), enqueueTimeout).Error() // if it fails, Raft sends the rest after its commit timeout
	}()
}

// checkTransfer detects leadership transfers that never end.
func (in *instance) checkTransfer(err error) {
	switch {
	case err != nil && errors.Is(err, raft.ErrLeadershipTransferInProgress):
		in.suspect()
	case in.stuck.Load() != nil:
		in.stuck.Store(nil)
	}
}

func (in *instance) suspect() {
	if now := time.Now(); in.stuck.Load() == nil {
		in.stuck.Store(&now)
	}
}

// electorate returns the voters that the current instance knows, or none before the first instance.
func (g *Group) electorate() []string {
	in := g.current.Load()
	if in == nil {
		return nil
	}
	return g.voters(in.raft)
}

func (g *Group) startRaft() error {
	r, err := raft.NewRaft(g.raftConfig(), g.machine, guardedLog{childLog{g.cfg.Log, g.Applied}, g}, g.cfg.Log, g.snaps, votes{g.cfg.Transport, g.electorate, g.askAgain, &g.early})
	if err != nil {
		return fmt.Errorf("start Raft of group %d: %w", g.cfg.Group, err)
	}

	in := newInstance(r)

	// The observer needs no channel: its filter runs on Raft's goroutine and only wakes watch.
	in.observer = raft.NewObserver(nil, false, func(*raft.Observation) bool {
		g.wake()
		return false
	})

	r.RegisterObserver(in.observer)
	g.current.Store(in)
	g.cfg.Attach(r)
	g.wake()
	return nil
}

func (g *Group) raft() *raft.Raft { return g.current.Load().raft }

// restart replaces the Raft instance and thereby what it has in memory. It calls between while there is no instance.
func (g *Group) restart(reason string, between func()) {
	g.log.Warn("restarting the Raft instance", "reason", reason)
	if err := g.current.Load().stop(); err != nil {
		g.fatal(fmt.Errorf("stop Raft of group %d: %w", g.cfg.Group, err))
		return
	}

	between()
	if err := g.clearStaleLog(); err != nil {
		g.fatal(err)
		return
	}

	if err := g.startRaft(); err != nil {
		g.fatal(err)
	}
}
