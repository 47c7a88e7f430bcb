package sessions

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// places detects sessions that are used in two places at once: from one network, then from another, and from the first
// one again, faster than anyone can travel.
type places struct {
	followed atomic.Int64 // len(away); if it is 0, uses from the stored network need not lock mu

	mu     sync.Mutex
	looked fsm.Time // last call of forget that removed entries
	away   map[sessions.Key]place
}

// place is the current and the previous network of a session that has changed its network.
type place struct {
	before, now             netip.Prefix
	changed, reported, used fsm.Time // used is the last use from another network than the stored one, or the last change
}

const (
	// movesWithin is the maximum time between leaving a network and coming back that is suspicious, in milliseconds.
	movesWithin = 10_000
	// movesAgain is the minimum time between two reports about a flagged session, in milliseconds. A session is
	// forgotten if it was not used from another network for this time.
	movesAgain = 60_000
	// maxAway is the maximum number of sessions that are followed.
	maxAway = 64 << 10
)

// seen records a use of a session from a network. stored is the network in the session's profile. It returns true if
// the session is in two places. Only networks of one address family are compared, because many users have IPv4 and IPv6
// and use both.
func (p *places) seen(k sessions.Key, stored, from netip.Prefix, at fsm.Time) bool {
	if stored == from && p.followed.Load() == 0 {
		return false
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	p.forget(at)
	e, known := p.away[k]
	if !known {
		if stored == from || len(p.away) >= maxAway {
			return false
		}
		e.now = stored
	}

	if e.now.Addr().Is4() != from.Addr().Is4() || (e.now == from && stored == from) {
		return false
	}
	if e.now != from && at <= e.changed { // probably from before the change, because concurrent requests can arrive in any order
		return false
	}

	both := from == e.before && at-e.changed <= movesWithin
	if e.now != from {
		e.before = e.now
		e.now = from
		e.changed = at
	}

	e.used = max(e.used, at) // keep the entry while the session is used, or the next use would look like the first from there
	p.away[k] = e
	p.followed.Store(int64(len(p.away)))
	return both
}

// tell reports whether to report a session that is in two places, and remembers the time. If sparingly is true, it
// returns false when the last report is recent.
func (p *places) tell(k sessions.Key, sparingly bool, at fsm.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	e, known := p.away[k]
	if sparingly && e.reported != 0 && at-e.reported < movesAgain {
		return false
	}

	if known {
		e.reported = at
		p.away[k] = e
	}
	return true
}

// forget removes sessions that were not used from another network for a while. It does so at most every movesAgain, and
// also ignores earlier times, because the clocks of shards differ slightly. The caller holds mu.
func (p *places) forget(at fsm.Time) {
	if at < p.looked+movesAgain {
		return
	}

	p.looked = at
	for k, e := range p.away {
		if at-e.used >= movesAgain {
			delete(p.away, k)
		}
	}

	p.followed.Store(int64(len(p.away)))
}
