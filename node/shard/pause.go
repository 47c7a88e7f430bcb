package shard

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxPause is how long a Pause lasts at most. After that, the waiting frames would count as overload.
const maxPause = maxStanding

var errPauseEnded = errors.New("the pause ended before the state was pinned")

// Pause keeps new frames waiting, so that several groups can be copied consistently. Reads and sweeps go on.
type Pause struct {
	g     *Group
	term  uint64
	ended atomic.Bool
}

// Pause starts a pause on the leader. It ends with Pin or End, or by itself after a second.
func (g *Group) Pause() (*Pause, error) {
	term, ok := g.leading(g.raft())
	if !ok {
		return nil, fsm.ErrNotLeader
	}

	if err := g.machine.flushInSteps(); err != nil { // or Pin would do it during the pause
		return nil, err
	}

	p := &Pause{g: g, term: term}
	g.proposer.pause(1)
	time.AfterFunc(maxPause, p.End)
	return p, nil
}

// End lets the frames go on. It may be called more than once.
func (p *Pause) End() {
	if !p.ended.Swap(true) {
		p.g.proposer.pause(-1)
	}
}

// Pin ends the pause and returns a view. The view has everything that was committed before Pin was called, and no frame
// that arrived after the pause began. It outlives the replica, but must be closed before the state database.
func (p *Pause) Pin(ctx context.Context) (kv.View, error) {
	defer p.End()
	if err := p.g.sync(ctx); err != nil {
		return nil, err
	}

	m := p.g.machine
	m.turn.Lock()
	defer m.turn.Unlock()

	switch {
	case m.released:
		return nil, fsm.ErrClosed
	case m.Applied().Term != p.term: // another leader may have accepted frames
		return nil, fsm.ErrNotLeader
	case p.ended.Load():
		return nil, errPauseEnded
	}

	if err := m.Flush(); err != nil {
		m.onFatal(err)
		return nil, err
	}
	return m.state.View(), nil
}

func (p *proposer) paused() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.pauses > 0
}

// pause changes the number of pauses.
func (p *proposer) pause(change int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pauses += change
	p.taken = time.Time{} // a pause says nothing about how long an entry takes
	p.wakeUp()
}
