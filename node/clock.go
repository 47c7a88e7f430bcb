package node

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Shard time comes from the clocks of leaders, so a node whose clock is wrong should not become a leader. Nodes compare
// their wall clocks with each other; there is no external time source.

const (
	// maxClockOffset is how far a leader's clock may differ from the others'.
	maxClockOffset = 500 * time.Millisecond
	clockEvery     = 5 * time.Second
	// clockSoon replaces clockEvery while a node has too few others to compare with, for example after its start. It
	// should know whether its clock is right before it is elected.
	clockSoon = 500 * time.Millisecond
	// clockSample is how many other nodes are asked as long as they all agree with this one.
	clockSample = 8
)

// clockLoop regularly compares this node's clock with those of the other nodes and decides whether it is right.
func (n *Node) clockLoop() {
	ticks := time.NewTimer(0)
	defer ticks.Stop()

	said := false
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-ticks.C:
		}

		others := n.readClocks()
		drift := n.clockDrift()
		offsets := make([]time.Duration, len(others))
		for i, at := range others {
			offsets[i] = aheadOf(at, drift)
		}

		if len(offsets) > 0 {
			slices.Sort(offsets)
			n.clockOffset.Store(new(-offsets[len(offsets)/2]))
		}

		n.vouch(others)
		ahead, known := clockError(offsets)
		n.clockDisputed.Store(!known && len(offsets) > 0)

		t := n.topology.Load()
		if known || (t != nil && len(t.Nodes) == 1) { // otherwise the previous result stays valid
			n.clockBase.Store(drift)
			n.clockAhead.Store(int64(ahead))
			select {
			case n.clockNews <- struct{}{}:
			default:
			}
		}

		switch wrong := n.clockWrong(); {
		case !said && wrong:
			n.log.Error("this node's clock differs from that of most others: it hands over leadership until the clock is corrected", "offset", -n.rightTimeAhead())
		case said && !wrong:
			n.log.Info("this node's clock is right again")
		}

		said = n.clockWrong()
		if t == nil || len(offsets) < min(2, len(t.Nodes)-1) {
			ticks.Reset(clockSoon)
		} else {
			ticks.Reset(clockEvery)
		}
	}
}

// vouch records the latest time that this node and another one agree has been reached. clocks are results of clockOf.
func (n *Node) vouch(clocks []time.Time) {
	switch {
	case len(clocks) > 0:
		n.vouched.Store(new(min(n.clockDrift(), slices.MaxFunc(clocks, time.Time.Compare).UnixNano())))
	case n.topology.Load() != nil && len(n.otherMembers()) == 0:
		n.vouched.Store(new(n.clockDrift()))
	}
}

// otherMembers returns the ids of the other nodes that have joined and were not removed.
func (n *Node) otherMembers() (ids []string) {
	if t := n.topology.Load(); t != nil {
		for _, node := range t.Nodes {
			if node.ID != n.ID() && (node.State == catalog.Active || node.State == catalog.Draining) {
				ids = append(ids, node.ID)
			}
		}
	}
	return ids
}

// vouchedTime implements shard.Config.Vouched. The time goes on with the monotonic clock while other nodes are away.
func (n *Node) vouchedTime(ask bool) (time.Time, bool) {
	began := n.vouched.Load()
	if ask && (began == nil || aheadOf(time.Unix(0, *began), n.clockDrift()).Abs() > maxClockOffset) {
		n.vouch(n.askClocks(n.otherMembers())) // gossip may not have found them yet
		began = n.vouched.Load()
	}

	if began == nil {
		return time.Time{}, false
	}
	return time.Unix(0, *began).Add(time.Since(n.started)), true
}

// readClocks asks live nodes for their clocks. It returns what each clock showed when this process started, see
// clockOf: on a slow network a reading may be old, and this node's clock may have been set since.
func (n *Node) readClocks() []time.Time {
	t := n.topology.Load()
	if t == nil {
		return nil
	}

	// Each node begins with its successors by id, so that all are asked equally often, on the same connections.
	self := slices.IndexFunc(t.Nodes, func(node catalog.Node) bool { return node.ID == n.ID() })
	var others []string
	for i := range t.Nodes {
		if id := t.Nodes[(self+1+i)%len(t.Nodes)].ID; id != n.ID() && n.alive(id) {
			others = append(others, id)
		}
	}
	return sampleClocks(others, n.clockDrift(), n.askClocks)
}

// sampleClocks reads the clocks of the first clockSample nodes. It reads the rest too if one of them differs from a
// clock with the given drift, or if at most half of them answer. So a sample never decides that a clock is wrong.
func sampleClocks(nodes []string, drift int64, ask func(nodes []string) []time.Time) []time.Time {
	if len(nodes) <= clockSample {
		return ask(nodes)
	}

	clocks := ask(nodes[:clockSample])
	differs := func(at time.Time) bool { return aheadOf(at, drift).Abs() > maxClockOffset }
	if len(clocks) <= clockSample/2 || slices.ContainsFunc(clocks, differs) {
		clocks = append(clocks, ask(nodes[clockSample:])...)
	}
	return clocks
}

// askClocks returns the clocks of the nodes that answer.
func (n *Node) askClocks(nodes []string) []time.Time {
	ctx, cancel := context.WithTimeout(n.ctx, time.Second)
	defer cancel()

	var mu sync.Mutex
	var asked sync.WaitGroup
	var clocks []time.Time
	for _, id := range nodes {
		asked.Go(func() {
			if _, err := n.net.ConfirmTerms(ctx, id, nil); err != nil {
				return
			}

			if at, ok := n.clockOf(id); ok {
				mu.Lock()
				clocks = append(clocks, at)
				mu.Unlock()
			}
		})
	}
	asked.Wait()
	return clocks
}

// clockOf returns what another node's clock showed when this process started, computed from its last reading.
func (n *Node) clockOf(nodeID string) (time.Time, bool) {
	at, ok := n.net.Clock(nodeID)
	return at.Add(-time.Since(n.started)), ok
}

// aheadOf returns how far a clock, as returned by clockOf, is ahead of a clock with the given clockDrift.
func aheadOf(began time.Time, drift int64) time.Duration {
	return time.Duration(began.UnixNano() - drift)
}

// clockError decides whether this node's clock is right, given how far the others are ahead of it. The clock is wrong
// if a majority of all nodes agree with each other but not with it. Then ahead is how far the right time is ahead of
// it, otherwise 0. If no majority agrees, known is false and the previous result stays valid. The node with the median
// clock never finds it wrong, because every majority that agrees lies around the median.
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
	case ahead.Abs() <= maxClockOffset: // this node's clock is one more that agrees
		return 0, (most+1)*2 > len(others)+1
	case most*2 <= len(others)+1:
		return 0, false
	}
	return ahead, true
}

// WallClock returns the time of this node's clock.
func (n *Node) WallClock() time.Time { return n.cfg.Clock() }

// ClockOffset returns how far this node's clock is ahead of the median of the others. It returns false before the first
// comparison.
func (n *Node) ClockOffset() (time.Duration, bool) {
	if offset := n.clockOffset.Load(); offset != nil {
		return *offset, true
	}
	return 0, false
}

// clockWrong reports whether the clock was wrong at the last comparison or has been set wrong since, as far as this
// node can tell.
func (n *Node) clockWrong() bool { return n.rightTimeAhead() != 0 }

// rightTimeAhead returns how far the right time is ahead of this node's clock, or 0 if the clock is right. It corrects
// the result of the last comparison by how much the clock was set since.
func (n *Node) rightTimeAhead() time.Duration {
	set := n.clockDrift() - n.clockBase.Load()
	ahead := time.Duration(n.clockAhead.Load() - set)
	if ahead.Abs() <= maxClockOffset {
		return 0
	}
	return ahead
}

// clockDrift returns what the wall clock would have shown when this process started, in nanoseconds since 1970. It
// changes only when the clock is set.
func (n *Node) clockDrift() int64 { return n.cfg.Clock().UnixNano() - int64(time.Since(n.started)) }

// clockFits reports whether another node's clock is right, as far as this node can tell.
func (n *Node) clockFits(ctx context.Context, nodeID string) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	if _, err := n.net.ConfirmTerms(ctx, nodeID, nil); err != nil {
		return false
	}

	began, ok := n.clockOf(nodeID)
	return !ok || (aheadOf(began, n.clockDrift())-n.rightTimeAhead()).Abs() <= maxClockOffset
}

// Now returns the time from which deadlines in a group are computed: this node's clock, corrected if it is wrong, or
// the latest known time of the group if that is later. With a clock that is behind, deadlines could otherwise have
// passed in the group before they are set.
func (n *Node) Now(group uint32) fsm.Time {
	now := fsm.Time(n.cfg.Clock().Add(n.rightTimeAhead()).UnixMilli())
	if g, ok := n.Group(group); ok {
		return max(now, g.Applied().Time)
	}
	return max(now, n.router.timeOf(group))
}

// A node stores the verdict about its clock, so that it survives a restart. After all nodes lost power, the first two
// that are back may be a majority of a shard. If their clocks differ, they cannot tell which one is right. The node
// whose clock was wrong before must not lead until a third node is there. If its clock was corrected in the meantime,
// the node finds out as soon as it agrees with another one.

// clockKeeps is how much a verdict may differ from the stored one before it is stored again. It is a small part of
// maxClockOffset, because the node uses the verdict to decide which other nodes are fit to lead.
const clockKeeps = maxClockOffset / 10

// clockKeeper stores each verdict that differs from the stored one. A node whose clock was never wrong stores none. It
// runs in its own goroutine, because the disk may hang. If a write fails, it is only logged, because the next
// comparison leads to another attempt.
func (n *Node) clockKeeper(kept time.Duration) {
	said := false
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.clockNews:
		}

		ahead := n.rightTimeAhead()
		if (ahead-kept).Abs() <= clockKeeps && (ahead == 0) == (kept == 0) {
			continue
		}

		err := n.dir.KeepClock(ahead)
		if err == nil {
			kept = ahead
		} else if !said {
			n.log.Warn("could not store the verdict about this node's clock", "error", err)
		}
		said = err != nil
	}
}

// recallClock restores the verdict that an earlier process of this node stored, and returns it.
func (n *Node) recallClock() (kept time.Duration) {
	ahead, err := n.dir.KeptClock()
	if err != nil { // continue like a node that has never compared clocks
		n.log.Warn("could not read the stored verdict about this node's clock", "error", err)
		return -1 // not a possible verdict, so that the next one replaces it
	}

	n.clockAhead.Store(int64(ahead))
	return ahead
}

// callResetTime asks the leader of a group to set the group's time to its clock.
const callResetTime = "reset-time"

// ResetTime sets the time of a group to the clock of its leader, which is the id of a node.
func (n *Node) ResetTime(ctx context.Context, leader string, group uint32) error {
	_, err := n.net.Call(ctx, leader, callResetTime, binary.AppendUvarint(nil, uint64(group)))
	return err
}

func (n *Node) serveResetTime(ctx context.Context, _ string, request []byte) ([]byte, error) {
	group, _ := binary.Uvarint(request)
	g, ok := n.Group(uint32(group))
	switch {
	case !ok:
		return nil, errNoLeader
	case n.clockWrong():
		return nil, errors.New("the leader's clock is wrong")
	}

	n.log.Warn("an operator sets shard time to this node's clock", "group", group, "ahead", g.Status().Ahead)
	return nil, g.ResetTime(ctx)
}
