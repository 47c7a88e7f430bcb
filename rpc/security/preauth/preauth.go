// Package preauth limits the resources that clients can consume on a port before they have authenticated.
//
// A connection is unauthenticated until the server calls Conn.Trust. A listener keeps a bounded number of unauthenticated connections
// open. A new connection may evict one of them, but never a trusted connection. In addition, each client address has a connection limit,
// and a rate limit on its unauthenticated connections and requests.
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

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Defaults of Limits.
const (
	DefaultConnections = 1024
	DefaultRate        = 1000
)

const (
	// connectionCost is the rate-limit cost of a new connection, in requests. It accounts for the handshake.
	connectionCost = 10
	// burstWindow is the rate limiter's burst size, expressed as time at the configured rate.
	burstWindow = 4 * time.Second
	// numBuckets is the size of the rate limiter's hash table. Addresses that collide share a rate limit.
	numBuckets = 1 << 14
	// evictionGracePeriod is how long an unauthenticated connection is protected from eviction after its last activity.
	evictionGracePeriod = 50 * time.Millisecond
	// sameAddressGracePeriod is how long a connection is protected from eviction by a new connection from its own address.
	sameAddressGracePeriod = time.Second
)

// Limits apply to each IPv4 address and each IPv6 /64 network. A zero field selects the default.
type Limits struct {
	// Connections limits open connections. At most a quarter of them may be unauthenticated.
	Connections int
	// Rate limits unauthenticated requests per second.
	Rate int
	// Proxies lists the trusted proxies. They are exempt, and the limits apply to the clients behind them instead; see
	// Request. Loopback addresses are also exempt.
	Proxies []netip.Prefix
}

// Listener accepts connections of type *Conn.
type Listener struct {
	net.Listener
	limits             Limits
	maxUnauthenticated int
	onReject           func(reason string)
	seed               maphash.Seed
	epoch              time.Time

	mu              sync.Mutex
	closed          bool
	unauthenticated list.List                 // of *Conn, least recently active first
	addresses       map[netip.Addr]*address   // only those with open connections
	proxied         map[netip.Addr]int        // unauthenticated requests in progress, per client behind a proxy
	arrivalTimes    [numBuckets]time.Duration // theoretical arrival times of the generic cell rate algorithm (GCRA), relative to epoch
}

// address is the state of one client address. Listener.mu guards it.
type address struct {
	key             netip.Addr
	open            int
	unauthenticated []*Conn
}

// Listen wraps l in a listener that holds at most maxUnauthenticated unauthenticated connections. If that is 0, every
// connection is trusted from the start, and only the number and rate of connections per address are limited.
//
// onReject is called whenever a limit takes effect, possibly with the listener's mutex held. The reason is "connections",
// "rate", "streams", "bytes", "inactive" or "displaced".
func Listen(l net.Listener, maxUnauthenticated int, limits Limits, onReject func(reason string)) *Listener {
	limits.Connections = cmp.Or(limits.Connections, DefaultConnections)
	limits.Rate = cmp.Or(limits.Rate, DefaultRate)

	return &Listener{
		Listener: l, limits: limits, maxUnauthenticated: maxUnauthenticated, onReject: onReject,
		seed: maphash.MakeSeed(), epoch: time.Now(), addresses: make(map[netip.Addr]*address), proxied: make(map[netip.Addr]int),
	}
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		c := &Conn{Conn: raw, l: l, dequeued: make(chan struct{}), allowed: sleep.NewWakeup()}
		if reason := l.admitAddress(c); reason != "" {
			l.onReject(reason)
			_ = raw.Close()
			continue
		}

		for wait := l.enqueue(c); wait > 0; wait = l.enqueue(c) {
			time.Sleep(wait)
		}
		return c, nil
	}
}

// keyOf returns the key that an address is limited under: the address itself for IPv4, and its /64 for IPv6. It returns
// false if the address is exempt.
func (l *Listener) keyOf(ip netip.Addr) (netip.Addr, bool) {
	ip = ip.Unmap().WithZone("")
	if !ip.IsValid() || ip.IsLoopback() || slices.ContainsFunc(l.limits.Proxies, func(p netip.Prefix) bool { return p.Contains(ip) }) {
		return ip, false
	}
	return netip.PrefixFrom(ip, min(ip.BitLen(), 64)).Masked().Addr(), true
}

// maxPerAddress returns how many unauthenticated connections one address may have.
func (l *Listener) maxPerAddress() int {
	return max(min(l.limits.Connections, l.maxUnauthenticated)/4, 1)
}

// admitAddress counts a connection against its address's limits. It returns the name of the exceeded limit, or "" on
// success.
func (l *Listener) admitAddress(c *Conn) (reason string) {
	remote, _ := netip.ParseAddrPort(c.RemoteAddr().String()) // only TCP clients have an address
	key, limited := l.keyOf(remote.Addr())
	if !limited {
		return ""
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	a := cmp.Or(l.addresses[key], &address{key: key})

	// At its limit, an address may replace its own least recently active unauthenticated connection.
	var oldest *Conn
	if a.open >= l.limits.Connections || len(a.unauthenticated) >= l.maxPerAddress() {
		if len(a.unauthenticated) > 0 {
			oldest = slices.MinFunc(a.unauthenticated, func(x, y *Conn) int { return x.lastActive.Compare(y.lastActive) })
		}
		if oldest == nil || time.Since(oldest.lastActive) < sameAddressGracePeriod {
			return "connections"
		}
	}

	if !l.charge(a, connectionCost) {
		return "rate"
	}
	if oldest != nil {
		oldest.evict("displaced")
	}

	a.open++
	c.from = a
	l.addresses[key] = a
	return ""
}

// charge counts n requests against an address's rate limit, and reports whether the limit allowed that. A negative n is a
// refund. The caller must hold l.mu.
func (l *Listener) charge(a *address, n int) bool {
	if a == nil {
		return true
	}

	paid := &l.arrivalTimes[maphash.Comparable(l.seed, a.key)%numBuckets]
	now := time.Since(l.epoch)
	until := max(*paid, now) + time.Duration(n)*time.Second/time.Duration(l.limits.Rate)
	if until > now+burstWindow {
		return false
	}

	*paid = until
	return true
}

// enqueue adds c to the unauthenticated connections, evicting the least recently active one if the list is full. If that one
// is still protected by evictionGracePeriod, enqueue returns how long to wait before retrying.
func (l *Listener) enqueue(c *Conn) (wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()

	switch {
	case l.closed:
		_ = c.close()
		return 0
	case l.maxUnauthenticated == 0:
		c.trusted.Store(true)
		return 0
	case l.unauthenticated.Len() >= l.maxUnauthenticated:
		oldest, _ := l.unauthenticated.Front().Value.(*Conn)
		if wait := evictionGracePeriod - time.Since(oldest.lastActive); wait > 0 {
			return wait
		}
		oldest.evict("displaced")
	}

	c.elem = l.unauthenticated.PushBack(c)
	c.lastActive = time.Now()
	c.readAllowance.Store(maxUnauthenticatedBytes)
	c.idleTimer = time.AfterFunc(idleTimeout, func() { c.timeOut("inactive") })

	if c.from != nil {
		c.from.unauthenticated = append(c.from.unauthenticated, c)
	}
	return 0
}

// Close implements net.Listener. It also closes unauthenticated connections that have never carried a request, because a
// graceful shutdown would otherwise wait for them.
func (l *Listener) Close() error {
	l.mu.Lock()
	l.closed = true
	for e := l.unauthenticated.Front(); e != nil; {
		c, _ := e.Value.(*Conn)
		e = e.Next() // before close removes the element
		if !c.served {
			_ = c.close()
		}
	}
	l.mu.Unlock()

	return l.Listener.Close()
}
