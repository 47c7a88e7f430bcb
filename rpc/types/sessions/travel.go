package sessions

import (
	"net/netip"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// travelDetector detects impossible travel: a session that is used from one network, then from another, and then from the first again
// within returnWindow.
type travelDetector struct {
	numTracked atomic.Int64 // len(tracked); if it is 0, uses from the stored network need not lock mu

	mu         sync.Mutex
	lastPruned fsm.Time // when prune last scanned the map
	tracked    map[sessions.Key]networkHistory
}

// networkHistory is the current and the previous network of a session that has changed its network.
type networkHistory struct {
	before, now             netip.Prefix
	changed, reported, used fsm.Time // used is the last use from another network than the stored one, or the last change
}

const (
	// returnWindow is the time in milliseconds within which a return to the previous network raises a risk signal.
	returnWindow = 10_000
	// reportInterval is the minimum time in milliseconds between two reports about a flagged session. It is also how long a session
	// stays tracked after its last use from another network.
	reportInterval = 60_000
	// maxTracked is the maximum number of tracked sessions.
	maxTracked = 64 << 10
)

// observe records that a session was used from a network, and reports whether it is alternating between two networks. stored is the
// network in the session's profile. Only networks of the same address family are compared, because many users switch between IPv4
// and IPv6.
func (p *travelDetector) observe(k sessions.Key, stored, from netip.Prefix, at fsm.Time) bool {
	if stored == from && p.numTracked.Load() == 0 {
		return false
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	p.prune(at)
	e, known := p.tracked[k]
	if !known {
		if stored == from || len(p.tracked) >= maxTracked {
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

	both := from == e.before && at-e.changed <= returnWindow
	if e.now != from {
		e.before = e.now
		e.now = from
		e.changed = at
	}

	e.used = max(e.used, at) // keep the entry while the session is used, or the next use would look like the first from there
	p.tracked[k] = e
	p.numTracked.Store(int64(len(p.tracked)))
	return both
}

// shouldReport decides whether to report a session that alternates between networks, and records the time of the report. If throttle is
// true, it returns false while the last report is recent.
func (p *travelDetector) shouldReport(k sessions.Key, throttle bool, at fsm.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	e, known := p.tracked[k]
	if throttle && e.reported != 0 && at-e.reported < reportInterval {
		return false
	}

	if known {
		e.reported = at
		p.tracked[k] = e
	}
	return true
}

// prune stops tracking sessions that have not been used from another network recently. It runs at most once per reportInterval,
// and ignores earlier timestamps because shard clocks differ slightly. The caller holds mu.
func (p *travelDetector) prune(at fsm.Time) {
	if at < p.lastPruned+reportInterval {
		return
	}

	p.lastPruned = at
	for k, e := range p.tracked {
		if at-e.used >= reportInterval {
			delete(p.tracked, k)
		}
	}

	p.numTracked.Store(int64(len(p.tracked)))
}
