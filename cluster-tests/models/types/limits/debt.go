package limits

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// pay reduces the debt by up to n tokens, and returns by how many.
func (m *meter) pay(n int64) int64 {
	n = min(max(n, 0), m.owed)
	m.owed -= n
	return n
}

// charge counts n tokens as used now, even beyond the limit.
func (m *meter) charge(now fsm.Time, n int64) {
	if m.oldRules {
		m.use(now, n)
		return
	}

	room := n
	switch m.rules.Algorithm {
	case limits.FixedWindow, limits.SlidingWindow:
		room = m.capacity() - m.used
	case limits.SlidingLog:
		if room = m.free(now); m.owed == 0 {
			m.due = now + fsm.Time(m.rules.Window)
		}
	}

	room = min(max(room, 0), n)
	m.use(now, room)
	m.owed += n - room
}
