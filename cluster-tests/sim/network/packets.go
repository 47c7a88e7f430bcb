package network

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// GossipTransport is a gossip endpoint: a UDP-like port and a stream listener with the same port number. It implements
// memberlist.Transport.
type GossipTransport struct {
	h        *Host
	port     int
	listener net.Listener
	packets  chan *memberlist.Packet
	streams  chan net.Conn
	done     chan struct{}
	work     sync.WaitGroup
	once     sync.Once
}

var _ memberlist.Transport = (*GossipTransport)(nil)

// ListenGossip opens a gossip endpoint on port.
func (h *Host) ListenGossip(port int) (*GossipTransport, error) {
	l, err := h.Listen(port)
	if err != nil {
		return nil, err
	}

	p := &GossipTransport{
		h: h, port: port, listener: l, packets: make(chan *memberlist.Packet, 256), streams: make(chan net.Conn), done: make(chan struct{}),
	}

	h.n.mu.Lock()
	h.packets[port] = p
	h.n.mu.Unlock()
	p.work.Go(p.accept)
	return p, nil
}

func (p *GossipTransport) accept() {
	for {
		c, err := p.listener.Accept()
		if err != nil {
			return
		}

		select {
		case p.streams <- c:
		case <-p.done:
			_ = c.Close()
			return
		}
	}
}

// FinalAdvertiseAddr implements memberlist.Transport.
func (p *GossipTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return net.ParseIP(p.h.ip), p.port, nil
}

// WriteTo implements memberlist.Transport. The packet may be lost, arrive twice, or arrive after a later one.
func (p *GossipTransport) WriteTo(b []byte, addr string) (time.Time, error) {
	to, err := net.ResolveUDPAddr("udp", addr)
	if err != nil {
		return time.Time{}, fmt.Errorf("send to %s: %w", addr, err)
	}

	now := time.Now()
	n := p.h.n

	n.mu.Lock()
	defer n.mu.Unlock()

	s := n.link(Link{p.h.ip, to.IP.String()})
	if p.h.down || s.blocks() {
		return now, nil
	}

	n.count(to.Port, len(b))
	if n.chance(s.quality.Loss) {
		n.stats.Lost++
		return now, nil
	}

	copies := 1
	if n.chance(s.quality.Duplicate) {
		n.stats.Duplicated++
		copies = 2
	}

	b = append([]byte(nil), b...)
	for range copies {
		time.AfterFunc(n.delay(s.quality), func() { n.deliver(p.h.ip, p.port, to, b) })
	}
	return now, nil
}

func (n *Network) deliver(from string, port int, to *net.UDPAddr, b []byte) {
	n.mu.Lock()
	defer n.mu.Unlock()

	h := n.hosts[to.IP.String()]
	if h == nil || h.down || h.packets[to.Port] == nil || n.link(Link{from, h.ip}).blocks() {
		return
	}

	packet := &memberlist.Packet{Buf: append([]byte(nil), b...), From: address(from, port), Timestamp: time.Now()}
	select {
	case h.packets[to.Port].packets <- packet:
	default: // like a full socket buffer
		n.stats.Lost++
	}
}

// PacketCh implements memberlist.Transport.
func (p *GossipTransport) PacketCh() <-chan *memberlist.Packet { return p.packets }

// DialTimeout implements memberlist.Transport.
func (p *GossipTransport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return p.h.Dial(ctx, addr)
}

// StreamCh implements memberlist.Transport.
func (p *GossipTransport) StreamCh() <-chan net.Conn { return p.streams }

// Shutdown implements memberlist.Transport.
func (p *GossipTransport) Shutdown() error {
	p.once.Do(func() {
		close(p.done)
		_ = p.listener.Close()
		p.h.n.mu.Lock()
		delete(p.h.packets, p.port)
		p.h.n.mu.Unlock()
		p.work.Wait()
	})
	return nil
}
