package shard

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// watcher is a callback registered with Watch. Its address identifies it for removal.
type watcher struct {
	notify func(index uint64, at fsm.Time, events []fsm.Event)
}

// Watch calls f, in log order, for each entry applied from now on whose commands emit events. f runs before the entry becomes
// visible to queries, so by the time a Query returns a change, f has seen that change's events. f runs with the state machine locked and
// must not block.
//
// A call without events signals a gap. That happens when the replica installs a snapshot, because it skips the entries that the snapshot
// covers. It also happens at a split, after which f gets no events for the upper hash slots.
func (g *Group) Watch(f func(index uint64, at fsm.Time, events []fsm.Event)) (stop func()) {
	m := g.machine
	w := &watcher{f}

	m.stateMu.Lock()
	m.watchers = append(m.watchers, w)
	m.stateMu.Unlock()

	return func() {
		m.stateMu.Lock()
		m.watchers = slices.DeleteFunc(m.watchers, func(x *watcher) bool { return x == w })
		m.stateMu.Unlock()
	}
}

// notifyGap reports the latest split to the node, and then notifies the watchers that they have missed events. The caller holds
// stateMu.
func (m *machine) notifyGap() {
	a := m.Applied()
	if a.LastSplit.Index != 0 {
		m.splitHooks.OnSplit(a.LastSplit)
	}

	for _, w := range m.watchers {
		w.notify(a.Index, a.Time, nil)
	}
}

// notifyWatchers passes the events of outcomes to the watchers. The caller holds stateMu.
func (m *machine) notifyWatchers(outcomes []fsm.Outcome) {
	for i := range outcomes {
		if o := &outcomes[i]; len(o.Events) > 0 {
			for _, w := range m.watchers {
				w.notify(o.Index, o.Time, o.Events)
			}
		}
	}
}
