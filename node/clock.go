package node

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Shard time comes from the leaders' clocks, so a node whose clock is wrong should not lead. There is no external time source: nodes
// compare their wall clocks with each other, and the majority is taken to be correct.
//
// Clocks are compared by their origin: the time that a clock would have shown when this process started, which is a reading minus the
// monotonic time elapsed since the start. An origin stays constant until the clock is stepped, so readings of any age are comparable.

const (
	// maxClockOffset is how far a leader's clock may differ from the others'.
	maxClockOffset = 500 * time.Millisecond
	// clockEvery is the interval between comparisons.
	clockEvery = 5 * time.Second
	// clockRetryInterval replaces clockEvery while too few peers respond, for example right after the start. A node should know
	// whether its clock is correct before it is elected.
	clockRetryInterval = 500 * time.Millisecond
	// clockSample is how many peers are asked, as long as they all agree with this node.
	clockSample = 8
)

// localClock is this node's wall clock together with its known error. It is safe for concurrent use.
type localClock struct {
	wall    func() time.Time
	started time.Time // used only for its monotonic clock reading

	// The result of the last conclusive comparison with the peers, in nanoseconds.
	lastCorrection atomic.Int64
	lastOrigin     atomic.Int64
}

func newLocalClock(wall func() time.Time) *localClock {
	c := &localClock{wall: wall, started: time.Now()}
	c.lastOrigin.Store(c.origin())
	return c
}

// origin returns the clock's origin in Unix nanoseconds.
func (c *localClock) origin() int64 { return c.wall().UnixNano() - int64(time.Since(c.started)) }

// correction returns what must be added to the wall clock to get the correct time, or 0 if the error is within maxClockOffset. It
// adjusts the result of the last comparison by how far the clock has been stepped since.
func (c *localClock) correction() time.Duration {
	stepped := c.origin() - c.lastOrigin.Load()
	ahead := time.Duration(c.lastCorrection.Load() - stepped)
	if ahead.Abs() <= maxClockOffset {
		return 0
	}
	return ahead
}

// wrong reports whether the clock is off by more than maxClockOffset, as far as this node can tell.
func (c *localClock) wrong() bool { return c.correction() != 0 }

// now returns the corrected time.
func (c *localClock) now() time.Time { return c.wall().Add(c.correction()) }

// clockMonitor compares the local clock with the peers' clocks and updates its correction. It is safe for concurrent use.
type clockMonitor struct {
	ctx      context.Context // the node's lifetime
	log      *slog.Logger
	self     string // node ID
	clock    *localClock
	topology topologyFunc
	alive    func(nodeID string) bool
	// ping makes a round trip to a peer, after which peerTime returns an estimate of the peer's current time.
	ping     func(ctx context.Context, nodeID string) error
	peerTime func(nodeID string) (time.Time, bool)
	// load and store persist the correction.
	load  func() (time.Duration, error)
	store func(time.Duration) error

	compared sleep.Wakeup // wakes persistLoop
	// medianOffset is how far the local clock was ahead of the peers' median at the last comparison; nil before the first.
	medianOffset atomic.Pointer[time.Duration]
	// confirmedOrigin is the earlier of the local clock's origin and the latest origin of any peer; nil until confirm sets it.
	confirmedOrigin atomic.Pointer[int64]
	// disputed is set while clocks differ and no majority agrees on the time.
	disputed atomic.Bool
}

// run compares clocks periodically until the node stops.
func (m *clockMonitor) run() {
	wasWrong := false
	for pause := time.Duration(0); sleep.For(m.ctx, pause) == nil; {
		others := m.samplePeers()
		origin := m.clock.origin()
		offsets := make([]time.Duration, len(others))
		for i, at := range others {
			offsets[i] = aheadOf(at, origin)
		}

		if len(offsets) > 0 {
			slices.Sort(offsets)
			m.medianOffset.Store(new(-offsets[len(offsets)/2]))
		}

		m.confirm(others)
		ahead, known := clockError(offsets)
		m.disputed.Store(!known && len(offsets) > 0)

		t := m.topology()
		alone := t != nil && len(t.Nodes) == 1
		if known || alone { // otherwise keep the previous correction
			m.clock.lastOrigin.Store(origin)
			m.clock.lastCorrection.Store(int64(ahead))
			m.compared.Signal()
		}

		switch wrong := m.clock.wrong(); {
		case !wasWrong && wrong:
			m.log.Error("this node's clock differs from that of most others: it hands over leadership until the clock is corrected",
				"offset", -m.clock.correction())
		case wasWrong && !wrong:
			m.log.Info("this node's clock is correct again")
		}

		wasWrong = m.clock.wrong()
		pause = clockEvery
		if t == nil || len(offsets) < min(2, len(t.Nodes)-1) {
			pause = clockRetryInterval
		}
	}
}

// confirm records the latest time that both this node's clock and at least one peer's clock have reached, given the peers' origins. A
// node without peers confirms its own clock.
func (m *clockMonitor) confirm(origins []time.Time) {
	switch {
	case len(origins) > 0:
		m.confirmedOrigin.Store(new(min(m.clock.origin(), slices.MaxFunc(origins, time.Time.Compare).UnixNano())))
	case m.topology() != nil && len(otherMembers(m.topology(), m.self)) == 0:
		m.confirmedOrigin.Store(new(m.clock.origin()))
	}
}

// confirmedTime implements shard.Config.ConfirmedTime. While the peers are down, the confirmed time advances with the monotonic clock.
func (m *clockMonitor) confirmedTime(ask bool) (time.Time, bool) {
	origin := m.confirmedOrigin.Load()
	if ask && (origin == nil || aheadOf(time.Unix(0, *origin), m.clock.origin()).Abs() > maxClockOffset) {
		m.confirm(m.readOrigins(otherMembers(m.topology(), m.self))) // gossip may not have found them yet
		origin = m.confirmedOrigin.Load()
	}

	if origin == nil {
		return time.Time{}, false
	}
	return time.Unix(0, *origin).Add(time.Since(m.clock.started)), true
}

// samplePeers returns the origins of the clocks of live peers.
func (m *clockMonitor) samplePeers() []time.Time {
	t := m.topology()
	if t == nil {
		return nil
	}

	// Each node starts with its successors in ID order. That spreads the load evenly and reuses the same connections.
	self := slices.IndexFunc(t.Nodes, func(node catalog.Node) bool { return node.ID == m.self })
	var others []string
	for i := range t.Nodes {
		if id := t.Nodes[(self+1+i)%len(t.Nodes)].ID; id != m.self && m.alive(id) {
			others = append(others, id)
		}
	}
	return sampleClocks(others, m.clock.origin(), m.readOrigins)
}

// sampleClocks reads the clocks of the first clockSample nodes. It also reads the rest if one of those differs from the local origin, or
// if at most half of them respond, so a sample alone never declares a clock wrong.
func sampleClocks(nodes []string, origin int64, ask func(nodes []string) []time.Time) []time.Time {
	if len(nodes) <= clockSample {
		return ask(nodes)
	}

	clocks := ask(nodes[:clockSample])
	differs := func(at time.Time) bool { return aheadOf(at, origin).Abs() > maxClockOffset }
	if len(clocks) <= clockSample/2 || slices.ContainsFunc(clocks, differs) {
		clocks = append(clocks, ask(nodes[clockSample:])...)
	}
	return clocks
}

// readOrigins pings nodes concurrently and returns the origins of those that respond.
func (m *clockMonitor) readOrigins(nodes []string) []time.Time {
	ctx, cancel := context.WithTimeout(m.ctx, time.Second)
	defer cancel()

	origins := fanOut(nodes, func(id string) (time.Time, bool) {
		if err := m.ping(ctx, id); err != nil {
			return time.Time{}, false
		}
		return m.originOf(id)
	})
	return slices.Collect(maps.Values(origins))
}

// originOf returns the origin of a peer's clock, based on its last reading.
func (m *clockMonitor) originOf(nodeID string) (time.Time, bool) {
	at, ok := m.peerTime(nodeID)
	return at.Add(-time.Since(m.clock.started)), ok
}

// aheadOf returns how far the clock with origin peer is ahead of the clock with origin local.
func aheadOf(peer time.Time, local int64) time.Duration {
	return time.Duration(peer.UnixNano() - local)
}

// clockError decides whether the local clock is correct, given how far each peer's clock is ahead of it. The local clock is wrong if a
// majority of all nodes agree on a different time. In that case ahead is the correction to add; otherwise it is 0. known is false if
// no majority agrees. The node with the median clock never finds its clock wrong, because every majority includes the median.
func clockError(others []time.Duration) (ahead time.Duration, known bool) {
	most := 0
	for _, a := range others {
		agree := 0
		for _, b := range others {
			if (a - b).Abs() <= maxClockOffset {
				agree++
			}
		}

		if agree > most || (agree == most && a.Abs() < ahead.Abs()) {
			ahead = a
			most = agree
		}
	}

	switch {
	case len(others) == 0:
		return 0, false
	case ahead.Abs() <= maxClockOffset: // the local clock agrees with them, so include it in the count
		return 0, (most+1)*2 > len(others)+1
	case most*2 <= len(others)+1:
		return 0, false
	}
	return ahead, true
}

// peerClockOK reports whether a peer responds and its clock is correct, as far as this node can tell.
func (m *clockMonitor) peerClockOK(ctx context.Context, nodeID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	if err := m.ping(ctx, nodeID); err != nil {
		return false
	}

	origin, ok := m.originOf(nodeID)
	return !ok || (aheadOf(origin, m.clock.origin())-m.clock.correction()).Abs() <= maxClockOffset
}

// The correction is persisted so that it survives a restart. After a power failure of all nodes, the first two that come back may form
// a quorum of a shard, but cannot tell which of their clocks is correct. The node whose clock was wrong before must not lead until a
// third node is up. If its clock has been fixed in the meantime, it finds out as soon as it agrees with a peer.

// persistTolerance is how far the correction may differ from the stored one before it is stored again. It is a small fraction of
// maxClockOffset, because the correction also decides which peers are fit to lead.
const persistTolerance = maxClockOffset / 10

// persistLoop stores the correction whenever it differs from the stored one; a node whose clock was never wrong stores nothing. It has
// its own goroutine because the disk may stall. A failed write is only logged, since the next comparison retries it.
func (m *clockMonitor) persistLoop(stored time.Duration) {
	failing := false
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-m.compared:
		}

		ahead := m.clock.correction()
		sameVerdict := (ahead == 0) == (stored == 0)
		if sameVerdict && (ahead-stored).Abs() <= persistTolerance {
			continue
		}

		err := m.store(ahead)
		if err == nil {
			stored = ahead
		} else if !failing {
			m.log.Warn("could not store this node's clock correction", "error", err)
		}
		failing = err != nil
	}
}

// restore loads the correction that an earlier run of this node stored, applies it, and returns it for persistLoop.
func (m *clockMonitor) restore() (stored time.Duration) {
	ahead, err := m.load()
	if err != nil { // continue like a node that has never compared clocks
		m.log.Warn("could not read this node's stored clock correction", "error", err)
		return -1 // not a valid correction, so persistLoop overwrites the file
	}

	m.clock.lastCorrection.Store(int64(ahead))
	return ahead
}

// WallClock returns the uncorrected time of this node's clock.
func (n *Node) WallClock() time.Time { return n.cfg.Clock() }

// DataTime returns the corrected time of this node's clock, plus the time that a test has skipped; see serve.Now.
func (n *Node) DataTime() time.Time { return n.clock.now().Add(n.skipClock.Offset()) }

// SkipClock returns the clock with which a test skips time on this node, or nil; see serve.ClockOf.
func (n *Node) SkipClock() *timeskip.Clock { return n.skipClock }

// ClockOffset returns how far this node's clock is ahead of the median of the others. It returns false before the first
// comparison.
func (n *Node) ClockOffset() (time.Duration, bool) {
	if offset := n.clockMonitor.medianOffset.Load(); offset != nil {
		return *offset, true
	}
	return 0, false
}

// Now returns the time from which deadlines in a group are computed: the later of this node's corrected clock and the group's latest
// known shard time. Otherwise a node whose clock is behind could set deadlines that have already passed in the group.
func (n *Node) Now(group uint32) fsm.Time {
	now := fsm.Time(n.DataTime().UnixMilli())
	if g, ok := n.Group(group); ok {
		return max(now, g.Applied().Time)
	}
	return max(now, n.router.timeOf(group))
}
