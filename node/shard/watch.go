package shard

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// watcher receives events.
type watcher struct {
	told func(index uint64, at fsm.Time, events []fsm.Event)
}

// Watch calls f for each entry applied from now on whose commands emitted events, in order. It does so before the entry
// becomes visible to others, so f has seen the events of everything that a Query returns. f must not block. When the
// replica receives a whole state, f is called without events, because those of the entries in it are missing.
// The same happens at a split, after which the events of the upper slots are missing.
func (g *Group) Watch(f func(index uint64, at fsm.Time, events []fsm.Event)) (stop func()) {
	m := g.machine
	w := &watcher{f}

	m.turn.Lock()
	m.watchers = append(m.watchers, w)
	m.turn.Unlock()

	return func() {
		m.turn.Lock()
		m.watchers = slices.DeleteFunc(m.watchers, func(x *watcher) bool { return x == w })
		m.turn.Unlock()
	}
}

// gap tells the watchers that events are missing. The caller holds turn.
func (m *machine) gap() {
	a := m.Applied()
	if a.Half.Index != 0 {
		m.children.Saw(a.Half)
	}

	for _, w := range m.watchers {
		w.told(a.Index, a.Time, nil)
	}
}

// tell passes events to the watchers. The caller holds turn.
func (m *machine) tell(outcomes []fsm.Outcome) {
	for i := range outcomes {
		if o := &outcomes[i]; len(o.Events) > 0 {
			for _, w := range m.watchers {
				w.told(o.Index, o.Time, o.Events)
			}
		}
	}
}
