package raftnet

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// contact says how well another node answers heartbeats and term queries. Gossip uses another port, and is slower to notice.
type contact struct {
	// silentSince and silentAt are the first and the last request without an answer since the last answer, or zero.
	silentSince, silentAt time.Time
	// absentAt is like silentAt, but stays after an answer. It is zero until the node has answered once, because a node
	// that is still joining was not away.
	absentAt time.Time
	known    bool // it has answered
}

// forgetSilence is how long a node counts as silent if it is not asked again.
const forgetSilence = 10 * time.Second

// noteAnswer records the result of a request to a node.
func (n *Net) noteAnswer(nodeID string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	c := n.contacts[nodeID]
	switch {
	case err == nil:
		c = contact{absentAt: c.absentAt, known: true}
	case errors.Is(err, errTimeout), errors.Is(err, errStreamEnded), errors.Is(err, context.DeadlineExceeded):
		if time.Since(c.silentAt) >= forgetSilence { // it may have answered in between, if it had been asked
			c.silentSince = time.Now()
		}
		c.silentAt = time.Now()
		if c.known {
			c.absentAt = c.silentAt
		}
	}

	n.contacts[nodeID] = c
}

// restarted forgets the silence of a node's previous process.
func (n *Net) restarted(nodeID string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c := n.contacts[nodeID]
	n.contacts[nodeID] = contact{absentAt: c.absentAt, known: c.known}
}

// Silent returns for how long each node that does not answer has not answered, by its id.
func (n *Net) Silent() map[string]time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()

	silent := make(map[string]time.Duration)
	for id, c := range n.contacts {
		if time.Since(c.silentAt) < forgetSilence {
			silent[id] = time.Since(c.silentSince)
		}
	}
	return silent
}

// WasAway reports whether a node has failed to answer within the given time.
func (n *Net) WasAway(nodeID string, within time.Duration) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return time.Since(n.contacts[nodeID].absentAt) < within
}

// probeTimeout limits a connection that is only opened to see whether it is refused.
const probeTimeout = 500 * time.Millisecond

// Refuses reports whether a node's machine refuses a connection. Then its process is not running, or a firewall says so.
func (n *Net) Refuses(ctx context.Context, nodeID string) bool {
	addr, ok := n.locate(nodeID)
	if !ok {
		return false
	}

	dial := n.cfg.Dial
	if dial == nil {
		dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	conn, err := dial(ctx, addr)
	if err == nil {
		_ = conn.Close() // nothing was written
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

// suspect calls OnGone if a node whose stream has broken refuses connections. It tries several times, because a process
// that ends may close its listener last.
func (n *Net) suspect(nodeID string) {
	n.mu.Lock()
	running := n.probed[nodeID]
	n.probed[nodeID] = true
	n.mu.Unlock()

	if running || n.cfg.OnGone == nil {
		return
	}

	n.spawn(func() {
		defer func() {
			n.mu.Lock()
			defer n.mu.Unlock()
			delete(n.probed, nodeID)
		}()

		for _, pause := range []time.Duration{0, 10 * time.Millisecond, 40 * time.Millisecond, 150 * time.Millisecond} {
			if sleep.For(n.ctx, pause) == nil && n.Refuses(n.ctx, nodeID) {
				n.noteAnswer(nodeID, errStreamEnded)
				n.cfg.OnGone(nodeID)
				return
			}
		}
	})
}
