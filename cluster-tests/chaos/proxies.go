package chaos

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// impairDelay is how much an impaired link delays data between proxied nodes.
const impairDelay = 60 * time.Millisecond

// proxyHost is where the proxies listen, and so the address that nodes advertise. The nodes listen on the same ports of
// 127.0.0.1; all of 127.0.0.0/8 is loopback. Gossip and HTTP have no proxy, so the nodes serve them on proxyHost.
const proxyHost = "127.0.0.2"

// proxies runs the nodes on loopback, each behind a proxy to which the other nodes connect. While a link is cut, the
// proxies buffer its data instead of dropping it, which mimics TCP retransmission after a real partition heals.
type proxies struct {
	pid          func(node int) int
	environments []environment

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup

	mu      sync.Mutex
	open    []net.Listener
	conns   map[net.Conn]bool
	links   map[direction]condition
	changed chan struct{} // closed and replaced whenever a link's condition changes
}

type direction struct{ from, to int }

type condition struct {
	cut   bool
	delay time.Duration
}

func newProxies(nodes int, pid func(node int) int) (_ *proxies, err error) {
	p := &proxies{pid: pid, conns: make(map[net.Conn]bool), links: make(map[direction]condition), changed: make(chan struct{})}
	p.ctx, p.stop = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(err, p.close())
		}
	}()

	for i := range nodes {
		var at environment
		if at.grpc, at.grpcAdvertised, err = p.serve(i, false); err != nil {
			return nil, err
		}

		if at.redis, at.redisAdvertised, err = p.serve(i, false); err != nil {
			return nil, err
		}
		if at.peer, _, err = p.serve(i, true); err != nil {
			return nil, err
		}
		if at.http, err = p.reserve(proxyHost); err != nil {
			return nil, err
		}
		if at.gossip, err = p.reserve(proxyHost); err != nil {
			return nil, err
		}

		at.gossipAdvertised = at.gossip
		at.flags = []string{"--advertise", proxyHost}
		p.environments = append(p.environments, at)
	}

	return p, nil
}

// newLoopback returns a network without proxies, in which cuts have no effect.
func newLoopback(nodes int) (*proxies, error) {
	p, err := newProxies(0, nil)
	for i := 0; i < nodes && err == nil; i++ {
		var at environment
		for _, addr := range []*string{&at.grpc, &at.http, &at.peer, &at.gossip, &at.redis} {
			if *addr, err = p.reserve(proxyHost); err != nil {
				return nil, errors.Join(err, p.close())
			}
		}

		at.grpcAdvertised = at.grpc
		at.redisAdvertised = at.redis
		at.gossipAdvertised = at.gossip
		p.environments = append(p.environments, at)
	}
	return p, err
}

// reserve returns a free address on host, and ensures that no other process takes it while its node is down.
// The port is below Linux's ephemeral range,
// and a listener on the same port of 127.0.0.3 keeps other test clusters from choosing it.
func (p *proxies) reserve(host string) (addr string, err error) {
	for range 100 {
		port := strconv.Itoa(20_000 + rand.IntN(12_000))
		var l net.Listener
		if l, err = net.Listen("tcp", net.JoinHostPort("127.0.0.3", port)); err != nil {
			continue
		}

		p.mu.Lock()
		p.open = append(p.open, l)
		p.mu.Unlock()

		if l, err = net.Listen("tcp", net.JoinHostPort(host, port)); err == nil {
			return l.Addr().String(), l.Close()
		}
	}

	return "", fmt.Errorf("find a free port: %w", err)
}

// serve starts a proxy for a node. It returns the address on which the node must listen and the address of the proxy.
func (p *proxies) serve(node int, peers bool) (nodeAddr, proxyAddr string, err error) {
	if nodeAddr, err = p.reserve("127.0.0.1"); err != nil {
		return "", "", err
	}

	proxyAddr = strings.Replace(nodeAddr, "127.0.0.1", proxyHost, 1)
	l, err := net.Listen("tcp", proxyAddr)
	if err != nil {
		return "", "", err
	}

	p.mu.Lock()
	p.open = append(p.open, l)
	p.mu.Unlock()

	p.work.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return // closed
			}
			p.work.Go(func() { p.forward(c, node, nodeAddr, peers) })
		}
	})

	return nodeAddr, proxyAddr, nil
}

// forward forwards a connection to a node until either side closes it.
func (p *proxies) forward(caller net.Conn, to int, addr string, peers bool) {
	from := clientsIndex
	if peers {
		from = p.owner(caller.RemoteAddr().(*net.TCPAddr).Port)
	}
	if !p.track(caller) {
		return
	}

	defer p.drop(caller)
	if p.waitForLink(direction{from, to}, 0) != nil {
		return
	}

	node, err := net.DialTimeout("tcp", addr, time.Second)
	if err != nil || !p.track(node) {
		return
	}
	defer p.drop(node)

	var both sync.WaitGroup
	both.Go(func() { p.copy(node, caller, direction{from, to}) })
	both.Go(func() { p.copy(caller, node, direction{to, from}) })
	both.Wait()
}

// chunk is data from one read, and when it was read.
type chunk struct {
	data []byte
	at   time.Time
}

// copy copies data in one direction. It keeps reading while earlier data is delayed.
func (p *proxies) copy(dst, src net.Conn, dir direction) {
	chunks := make(chan chunk, 64)
	p.work.Go(func() {
		defer close(chunks)
		for {
			b := make([]byte, 32<<10)
			n, err := src.Read(b)
			if n > 0 {
				select {
				case chunks <- chunk{b[:n], time.Now()}:
				case <-p.ctx.Done():
					return
				}
			}

			if err != nil {
				return
			}
		}
	})

	for c := range chunks {
		if p.waitForLink(dir, time.Since(c.at)) != nil {
			break
		}
		if _, err := dst.Write(c.data); err != nil {
			break
		}
	}

	_ = src.Close() // this also stops the reader goroutine and the copy in the other direction
	_ = dst.Close()

	for range chunks { // drain until the reader goroutine has exited
	}
}

// waitForLink blocks while the link is cut, and then for the rest of the link's delay. age is how long the data has already waited.
func (p *proxies) waitForLink(dir direction, age time.Duration) error {
	for {
		p.mu.Lock()
		c := p.links[dir]
		changed := p.changed
		p.mu.Unlock()

		if !c.cut && c.delay <= age {
			return nil
		}

		var late <-chan time.Time
		if !c.cut {
			late = time.After(c.delay - age)
			age = c.delay
		}

		select {
		case <-late:
		case <-changed:
		case <-p.ctx.Done():
			return p.ctx.Err()
		}
	}
}

// owner returns the node whose process owns the TCP connection with the given local port. If no node does, it returns
// the index of the test process.
func (p *proxies) owner(port int) int {
	inode := socketOf(port)
	if inode == "" {
		return clientsIndex
	}

	for node := range p.environments {
		fds := fmt.Sprintf("/proc/%d/fd", p.pid(node))
		entries, err := os.ReadDir(fds)
		if err != nil {
			continue
		}

		for _, e := range entries {
			if target, _ := os.Readlink(fds + "/" + e.Name()); target == "socket:["+inode+"]" {
				return node
			}
		}
	}

	return clientsIndex
}

// socketOf returns the inode of the TCP socket with the given local port. It skips listeners, which have no peer.
func socketOf(port int) string {
	f, err := os.Open("/proc/net/tcp")
	if err != nil {
		return ""
	}
	defer f.Close()

	lines := bufio.NewScanner(f)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		if len(fields) > 9 && strings.HasSuffix(fields[1], fmt.Sprintf(":%04X", port)) && !strings.HasSuffix(fields[2], ":0000") {
			return fields[9]
		}
	}
	return ""
}

// track registers a connection so that close can close it. If the proxies have stopped, it closes c and returns false.
func (p *proxies) track(c net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.ctx.Err() != nil {
		_ = c.Close()
		return false
	}

	p.conns[c] = true
	return true
}

func (p *proxies) drop(c net.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.conns, c)
	_ = c.Close()
}

func (p *proxies) String() string {
	return fmt.Sprintf("loopback through proxies, bad links delay by %v", impairDelay)
}

func (p *proxies) environment(node int) environment { return p.environments[node] }

func (p *proxies) set(change func()) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
	close(p.changed)
	p.changed = make(chan struct{})
	return nil
}

func (p *proxies) cut(from, to int) error {
	return p.set(func() { p.links[direction{from, to}] = condition{cut: true} })
}

func (p *proxies) impair(from, to int) error {
	return p.set(func() { p.links[direction{from, to}] = condition{delay: impairDelay} })
}

func (p *proxies) heal() error { return p.set(func() { clear(p.links) }) }

func (p *proxies) close() error {
	p.stop()
	p.mu.Lock()
	for _, l := range p.open {
		_ = l.Close()
	}

	for c := range p.conns {
		_ = c.Close()
	}
	p.mu.Unlock()
	p.work.Wait()
	return nil
}

func (*proxies) ownAddr() string { return "127.0.0.1" }
