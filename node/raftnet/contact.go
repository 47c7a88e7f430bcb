package raftnet

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// contact tracks whether a peer responds to heartbeats and term queries. It complements gossip, which uses a different
// port and detects failures more slowly.
type contact struct {
	// firstFailure and lastFailure are the times of the first and the latest failed request since the peer last
	// responded. Both are zero while the peer responds.
	firstFailure, lastFailure time.Time
	// lastAbsence is like lastFailure, but a response does not clear it. Failures before the peer's first response are
	// ignored, because a node that is still joining has not had an outage.
	lastAbsence time.Time
	responded   bool // the peer has responded at least once
}

// contactTTL is how long a failed request marks a peer as unresponsive, unless the peer responds in the meantime.
const contactTTL = 10 * time.Second

// recordContact records the outcome of a request to a peer. Errors other than timeouts and broken streams are ignored.
func (n *Net) recordContact(nodeID string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	c := n.contacts[nodeID]
	switch {
	case err == nil:
		c = contact{lastAbsence: c.lastAbsence, responded: true}
	case errors.Is(err, errTimeout), errors.Is(err, errStreamEnded), errors.Is(err, context.DeadlineExceeded):
		if time.Since(c.lastFailure) >= contactTTL { // no recent failure, so a new outage begins
			c.firstFailure = time.Now()
		}
		c.lastFailure = time.Now()
		if c.responded {
			c.lastAbsence = c.lastFailure
		}
	}

	n.contacts[nodeID] = c
}

// resetContact clears a peer's current outage after the peer has restarted.
func (n *Net) resetContact(nodeID string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c := n.contacts[nodeID]
	n.contacts[nodeID] = contact{lastAbsence: c.lastAbsence, responded: c.responded}
}

// Unresponsive returns the peers that are currently unresponsive, as a map from node id to the duration of the outage.
func (n *Net) Unresponsive() map[string]time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()

	silent := make(map[string]time.Duration)
	for id, c := range n.contacts {
		if time.Since(c.lastFailure) < contactTTL {
			silent[id] = time.Since(c.firstFailure)
		}
	}
	return silent
}

// WasUnresponsive reports whether a request to the peer has failed within the given duration before now. Failures before the
// peer's first response are ignored.
func (n *Net) WasUnresponsive(nodeID string, within time.Duration) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return time.Since(n.contacts[nodeID].lastAbsence) < within
}

// probeTimeout bounds a connection attempt that only checks whether a peer is listening.
const probeTimeout = 500 * time.Millisecond

// ConnectionRefused reports whether connecting to a peer fails with ECONNREFUSED. That means that the peer's process is not
// running, or that a firewall rejects the connection.
func (n *Net) ConnectionRefused(ctx context.Context, nodeID string) bool {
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

// probe checks in the background whether connecting to a peer fails with ECONNREFUSED, and if so calls Config.OnPeerExit. It
// is called when the peer's stream has broken. It makes several attempts, because an exiting process may close its listener last.
func (n *Net) probe(nodeID string) {
	n.mu.Lock()
	running := n.probing[nodeID]
	n.probing[nodeID] = true
	n.mu.Unlock()

	if running || n.cfg.OnPeerExit == nil {
		return
	}

	n.spawn(func() {
		defer func() {
			n.mu.Lock()
			defer n.mu.Unlock()
			delete(n.probing, nodeID)
		}()

		for _, delay := range []time.Duration{0, 10 * time.Millisecond, 40 * time.Millisecond, 150 * time.Millisecond} {
			if sleep.For(n.ctx, delay) == nil && n.ConnectionRefused(n.ctx, nodeID) {
				n.recordContact(nodeID, errStreamEnded)
				n.cfg.OnPeerExit(nodeID)
				return
			}
		}
	})
}
