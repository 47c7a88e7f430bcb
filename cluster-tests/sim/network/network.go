// Package network simulates a network in memory. It uses package time, whose clock is virtual inside a testing/synctest
// bubble. Links have latency and can be cut in one or both directions; packets are dropped, duplicated and reordered;
// connections stall and are reset; and machines lose power. All blocking is on channels, never on sockets.
package network

import (
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"syscall"
	"time"
)

// Network connects hosts. Its methods are safe for concurrent use.
type Network struct {
	mu    sync.Mutex
	rng   *rand.Rand
	hosts map[string]*Host // by IP address, always the newest Host
	links map[Link]*linkState
	conns map[*conn]struct{}
	stats Stats
	sent  map[int]Traffic // by listening port
}

// Link is one direction between two hosts, given by their IP addresses.
type Link struct{ From, To string }

// Quality describes a link's latency and loss. A connection's bytes are never lost, duplicated or reordered; packet loss
// only delays them.
type Quality struct {
	// Latency is the shortest delay, and Jitter how much longer it may be.
	Latency, Jitter time.Duration
	// Loss and Duplicate are the percentages of packets that are dropped and duplicated.
	Loss, Duplicate int
}

// Stats counts the faults that the network caused.
type Stats struct {
	Lost, Duplicated, Refused, Resets uint64
}

// linkState is the current condition of a link.
type linkState struct {
	quality  Quality
	cuts     int       // number of Cut calls that have not been healed yet
	cutSince time.Time // when the link went from connected to cut
	refuses  bool      // new connections are refused
	blocked  int       // number of packets, dials and reads blocked by cuts
}

// Default is the quality of a local network.
var Default = Quality{Latency: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}

// retransmitTimeout is the simulated TCP retransmission timeout.
const retransmitTimeout = 200 * time.Millisecond

// New returns a network without hosts.
func New(seed uint64) *Network {
	return &Network{
		rng: rand.New(rand.NewPCG(seed, 1)), hosts: make(map[string]*Host), links: make(map[Link]*linkState), conns: make(map[*conn]struct{}),
		sent: make(map[int]Traffic),
	}
}

// Host is one incarnation of a machine, from power-on to power-off.
type Host struct {
	n         *Network
	ip        string
	down      bool
	silent    bool // the host lost power, so its peers get no connection resets
	listeners map[int]*listener
	packets   map[int]*GossipTransport
	nextPort  int
}

var (
	errDown    = errors.New("this host is down")
	errRefused = error(syscall.ECONNREFUSED)
	errReset   = errors.New("connection reset by peer")
)

// Host powers on a machine with the given IP address, which no running host may be using. Connections to the previous host
// at this address are reset.
func (n *Network) Host(ip string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()

	h := &Host{n: n, ip: ip, listeners: make(map[int]*listener), packets: make(map[int]*GossipTransport), nextPort: 40000}
	old := n.hosts[ip]
	n.hosts[ip] = h

	for c := range n.conns {
		if old != nil && c.peer.host == old {
			c.in.push(n, segment{reset: true})
		}
	}
	return h
}

// Down switches the host off. If silent is set, as after a power failure, other hosts do not notice. Otherwise their
// connections to it are reset, as when a process is killed.
func (h *Host) Down(silent bool) {
	n := h.n
	n.mu.Lock()
	defer n.mu.Unlock()

	h.down = true
	h.silent = silent

	for _, l := range h.listeners {
		l.closeLocked()
	}

	for c := range n.conns {
		switch {
		case c.host == h:
			c.in.fail(errDown)
			c.out.senderClosed = true
		case c.peer.host == h && !silent:
			c.in.push(n, segment{reset: true})
		}
	}
}

// IP returns the host's address.
func (h *Host) IP() string { return h.ip }

// Addr returns the host's address with a port.
func (h *Host) Addr(port int) string { return net.JoinHostPort(h.ip, strconv.Itoa(port)) }

func (n *Network) link(l Link) *linkState {
	s := n.links[l]
	if s == nil {
		s = &linkState{quality: Default}
		n.links[l] = s
	}
	return s
}

// SetQuality changes the quality of a link for everything that is sent from now on.
func (n *Network) SetQuality(l Link, q Quality) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.link(l).quality = q
}

// Refuse makes a link refuse new connections, like a firewall, until Refuse(l, false) is called.
func (n *Network) Refuse(l Link, refuse bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.link(l).refuses = refuse
}

// Cut stops everything on a link: packets are lost, connections stall. If a link is cut twice, it must be healed twice.
func (n *Network) Cut(l Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.link(l)
	if s.cuts++; s.cuts == 1 {
		s.cutSince = time.Now()
	}
}

// Heal ends a cut. Data that was sent on connections in the meantime arrives now.
func (n *Network) Heal(l Link) {
	n.mu.Lock()
	defer n.mu.Unlock()

	s := n.link(l)
	if s.cuts == 0 {
		return
	}

	if s.cuts--; s.cuts > 0 {
		return
	}

	for c := range n.conns {
		if c.in.link != l {
			continue
		}

		at := time.Now().Add(n.delay(s.quality))
		for i := range c.in.segments {
			if seg := &c.in.segments[i]; seg.at.After(s.cutSince) && seg.at.Before(at) {
				seg.at = at
			}
		}
		c.in.broadcast()
	}
}

// BlockedCount returns how many packets, dials and reads the cuts of a link have blocked so far. Each retry is counted again.
func (n *Network) BlockedCount(l Link) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.link(l).blocked
}

// blocks reports whether a link is cut, and counts the attempt. The network's mutex must be held.
func (s *linkState) blocks() bool {
	if s.cuts > 0 {
		s.blocked++
	}
	return s.cuts > 0
}

// HealAll ends all cuts and gives all links the default quality.
func (n *Network) HealAll() {
	n.mu.Lock()
	links := make([]Link, 0, len(n.links))
	for l, s := range n.links {
		s.quality = Default
		s.cuts = min(s.cuts, 1)
		links = append(links, l)
	}

	n.mu.Unlock()

	for _, l := range links {
		n.Heal(l)
	}
}

// Reset resets all connections between two hosts and returns how many there were.
func (n *Network) Reset(a, b string) (count int) {
	n.mu.Lock()
	defer n.mu.Unlock()

	for c := range n.conns {
		if l := c.in.link; l == (Link{a, b}) || l == (Link{b, a}) {
			c.in.fail(errReset)
			count++
		}
	}

	n.stats.Resets += uint64(count)
	return count
}

// Stats returns the fault counts so far.
func (n *Network) Stats() Stats {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.stats
}

// Traffic counts messages and their payload bytes. A message is one packet or one Write to a connection. IP, TCP and UDP headers are
// not counted.
type Traffic struct{ Messages, Bytes int }

// Sent returns the traffic so far to and from a listening port, on all hosts.
func (n *Network) Sent(port int) Traffic {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.sent[port]
}

// Connections returns the number of connections with at least one open end.
func (n *Network) Connections() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.conns) / 2
}

// count records a message. The network's mutex must be held.
func (n *Network) count(port, bytes int) {
	t := n.sent[port]
	n.sent[port] = Traffic{t.Messages + 1, t.Bytes + bytes}
}

// delay returns q's latency plus a random jitter. The network's mutex must be held.
func (n *Network) delay(q Quality) time.Duration {
	d := q.Latency
	if q.Jitter > 0 {
		d += time.Duration(n.rng.Int64N(int64(q.Jitter)))
	}
	return d
}

// chance returns true with the given probability, in percent. The network's mutex must be held.
func (n *Network) chance(percent int) bool { return percent > 0 && n.rng.IntN(100) < percent }

// Chance returns true with the given probability, in percent.
func (n *Network) Chance(percent int) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.chance(percent)
}

// RandomDuration returns a random duration in [0, longest].
func (n *Network) RandomDuration(longest time.Duration) time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()
	return time.Duration(n.rng.Int64N(int64(longest) + 1))
}
