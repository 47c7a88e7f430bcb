package sessions

import (
	"maps"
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
	before, now                   netip.Prefix
	changedAt, reportedAt, usedAt fsm.Time // times of the last network change, risk signal, and use that involved another network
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
func (d *travelDetector) observe(k sessions.Key, stored, from netip.Prefix, at fsm.Time) bool {
	if stored == from && d.numTracked.Load() == 0 {
		return false
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	d.prune(at)
	history, known := d.tracked[k]
	if !known {
		if stored == from || len(d.tracked) >= maxTracked {
			return false
		}
		history.now = stored
	}

	if history.now.Addr().Is4() != from.Addr().Is4() || (history.now == from && stored == from) {
		return false
	}
	if history.now != from && at <= history.changedAt { // probably from before the change, because concurrent requests can arrive in any order
		return false
	}

	alternating := from == history.before && at-history.changedAt <= returnWindow
	if history.now != from {
		history.before = history.now
		history.now = from
		history.changedAt = at
	}

	history.usedAt = max(history.usedAt, at) // keep tracking, or the next use from this network would look like a network change
	d.tracked[k] = history
	d.numTracked.Store(int64(len(d.tracked)))
	return alternating
}

// shouldReport decides whether to report a session that alternates between networks, and records the time of the report. If throttle is
// true, it returns false within reportInterval of the last report.
func (d *travelDetector) shouldReport(k sessions.Key, throttle bool, at fsm.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	history, known := d.tracked[k]
	if throttle && history.reportedAt != 0 && at-history.reportedAt < reportInterval {
		return false
	}

	if known {
		history.reportedAt = at
		d.tracked[k] = history
	}
	return true
}

// prune stops tracking sessions that have not been used from another network recently. It runs at most once per reportInterval,
// and ignores earlier timestamps because shard clocks differ slightly. The caller holds mu.
func (d *travelDetector) prune(at fsm.Time) {
	if at < d.lastPruned+reportInterval {
		return
	}

	d.lastPruned = at
	maps.DeleteFunc(d.tracked, func(_ sessions.Key, history networkHistory) bool { return at-history.usedAt >= reportInterval })

	d.numTracked.Store(int64(len(d.tracked)))
}
