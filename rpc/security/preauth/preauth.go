// Package preauth limits what callers can take from a port before they have shown a credential.
//
// A connection belongs to a stranger until its server calls Trust. Strangers have a fixed number of places and only
// displace each other. Each address has a limit on its connections, and a rate for what it does as a stranger.
package preauth

import (
	"cmp"
	"container/list"
	"hash/maphash"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// Defaults of Limits.
const (
	DefaultConnections = 1024
	DefaultRate        = 1000
)

const (
	// connectionCost is how many requests a new connection counts as, because of its handshake.
	connectionCost = 10
	// burst is how far an address may be ahead of its rate.
	burst = 4 * time.Second
	// buckets is the size of the table of rates. Addresses with the same hash share a rate.
	buckets = 1 << 14
	// minStay is how long a stranger is safe from being displaced, and ownStay how long from its own address.
	minStay, ownStay = 50 * time.Millisecond, time.Second
)

// Limits apply to each IPv4 address and each IPv6 /64 network. Zero selects the default.
type Limits struct {
	// Connections limits open connections. A quarter of them may be those of strangers.
	Connections int
	// Rate limits the requests of strangers per second.
	Rate int
	// Proxies connect for many clients, so the limits apply to those clients instead; see Request. Loopback has no limits.
	Proxies []netip.Prefix
}

// Listener accepts connections of type *Conn.
type Listener struct {
	net.Listener
	limits  Limits
	places  int
	refused func(reason string)
	seed    maphash.Seed
	began   time.Time

	mu        sync.Mutex
	closed    bool
	strangers list.List               // of *Conn; the first has been inactive for longest
	addresses map[netip.Addr]*address // only those with open connections
	proxied   map[netip.Addr]int      // unauthenticated requests in progress, by the client that a proxy names
	paidUntil [buckets]time.Duration  // since began; the state of the generic cell rate algorithm
}

type address struct {
	key       netip.Addr
	open      int
	strangers []*Conn
}

// Listen returns a listener with the given number of places for strangers. With 0 places, all connections are trusted
// from the start, and only their number and rate are limited. refused is called whenever a limit takes effect.
func Listen(l net.Listener, places int, limits Limits, refused func(reason string)) *Listener {
	limits.Connections, limits.Rate = cmp.Or(limits.Connections, DefaultConnections), cmp.Or(limits.Rate, DefaultRate)
	return &Listener{
		Listener: l, limits: limits, places: places, refused: refused,
		seed: maphash.MakeSeed(), began: time.Now(), addresses: make(map[netip.Addr]*address), proxied: make(map[netip.Addr]int),
	}
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		c := &Conn{Conn: raw, l: l, settled: make(chan struct{}), allowed: make(chan struct{}, 1)}
		if reason := l.count(c); reason != "" {
			l.refused(reason)
			_ = raw.Close()
			continue
		}

		for wait := l.seat(c); wait > 0; wait = l.seat(c) {
			time.Sleep(wait)
		}
		return c, nil
	}
}

// keyOf returns false if the address has no limits.
func (l *Listener) keyOf(ip netip.Addr) (netip.Addr, bool) {
	ip = ip.Unmap().WithZone("")
	if !ip.IsValid() || ip.IsLoopback() || slices.ContainsFunc(l.limits.Proxies, func(p netip.Prefix) bool { return p.Contains(ip) }) {
		return ip, false
	}
	return netip.PrefixFrom(ip, min(ip.BitLen(), 64)).Masked().Addr(), true
}

// maxPerAddress returns how many unauthenticated connections one address may have.
func (l *Listener) maxPerAddress() int {
	return max(min(l.limits.Connections, l.places)/4, 1)
}

// count adds a connection to its address, or returns the limit that forbids it.
func (l *Listener) count(c *Conn) (reason string) {
	remote, _ := netip.ParseAddrPort(c.RemoteAddr().String()) // other networks than TCP have no address
	key, limited := l.keyOf(remote.Addr())
	if !limited {
		return ""
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	a := cmp.Or(l.addresses[key], &address{key: key})
	var oldest *Conn

	if a.open >= l.limits.Connections || len(a.strangers) >= l.maxPerAddress() {
		if len(a.strangers) > 0 {
			oldest = slices.MinFunc(a.strangers, func(x, y *Conn) int { return x.active.Compare(y.active) })
		}
		if oldest == nil || time.Since(oldest.active) < ownStay {
			return "connections"
		}
	}

	if !l.charge(a, connectionCost) {
		return "rate"
	}
	if oldest != nil {
		oldest.expel("displaced")
	}

	a.open++
	c.from = a
	l.addresses[key] = a
	return ""
}

// charge reports whether an address may make n more requests. A negative n is a refund. The caller holds mu.
func (l *Listener) charge(a *address, n int) bool {
	if a == nil {
		return true
	}

	paid, now := &l.paidUntil[maphash.Comparable(l.seed, a.key)%buckets], time.Since(l.began)
	until := max(*paid, now) + time.Duration(n)*time.Second/time.Duration(l.limits.Rate)
	if until > now+burst {
		return false
	}

	*paid = until
	return true
}

// seat gives a connection a place among the strangers, or returns how long to wait for one.
func (l *Listener) seat(c *Conn) (wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()

	switch {
	case l.closed:
		_ = c.close()
		return 0
	case l.places == 0:
		c.trusted.Store(true)
		return 0
	case l.strangers.Len() >= l.places:
		oldest, _ := l.strangers.Front().Value.(*Conn)
		if wait := minStay - time.Since(oldest.active); wait > 0 {
			return wait
		}
		oldest.expel("displaced")
	}

	c.place = l.strangers.PushBack(c)
	c.active = time.Now()
	c.unread.Store(maxBytes)
	c.idle = time.AfterFunc(maxInactive, func() { c.timeOut("inactive") })

	if c.from != nil {
		c.from.strangers = append(c.from.strangers, c)
	}
	return 0
}

// Close implements net.Listener. It also closes the connections of strangers that never made a request, for which a
// server that shuts down would wait.
func (l *Listener) Close() error {
	l.mu.Lock()
	l.closed = true

	for e := l.strangers.Front(); e != nil; {
		c, _ := e.Value.(*Conn)
		if e = e.Next(); !c.served {
			_ = c.close()
		}
	}

	l.mu.Unlock()
	return l.Listener.Close()
}
