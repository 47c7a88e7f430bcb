package shard

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxPause limits the duration of a Pause. After a longer pause, overloadEstimator would mistake the backlog of frames for overload.
const maxPause = standingQueueAfter

var errPauseEnded = errors.New("the pause ended before the state was pinned")

// Pause holds back new frames, so that a backup can take a consistent cut across several groups. Reads and expiry sweeps continue.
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

	if err := g.machine.flushInSteps(); err != nil { // flush now, so that Pin has little to flush during the pause
		return nil, err
	}

	p := &Pause{g: g, term: term}
	g.queue.pause()
	time.AfterFunc(maxPause, p.End)
	return p, nil
}

// End releases the waiting frames. It is idempotent.
func (p *Pause) End() {
	if !p.ended.Swap(true) {
		p.g.queue.resume()
	}
}

// Pin ends the pause and returns a view of the state. The view includes everything that was committed before Pin was called,
// and no frame that arrived after the pause began. It stays valid after the replica closes, but must be closed before the state database
// is closed.
func (p *Pause) Pin(ctx context.Context) (kv.View, error) {
	defer p.End()
	if err := p.g.readBarrier(ctx); err != nil {
		return nil, err
	}

	m := p.g.machine
	m.stateMu.Lock()
	defer m.stateMu.Unlock()

	switch {
	case m.closed:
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
