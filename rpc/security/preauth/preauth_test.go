package preauth

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

// fakeListener feeds in-memory connections to the Listener under test.
type fakeListener struct {
	net.Listener
	l    *Listener
	next net.Conn
}

func newFakeListener(maxUnauthenticated int, limits Limits) *fakeListener {
	p := &fakeListener{}
	p.l = Listen(p, maxUnauthenticated, limits, func(string) {})
	return p
}

func (p *fakeListener) Accept() (c net.Conn, _ error) {
	if c, p.next = p.next, nil; c == nil {
		return nil, io.EOF
	}
	return c, nil
}

type addrConn struct {
	net.Conn
	ip string
}

func (f addrConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(f.ip), Port: 1} }

// connect returns the server and client ends of a new connection from ip. The server end is nil if the connection was rejected.
func (p *fakeListener) connect(ip string) (*Conn, net.Conn) {
	clientEnd, serverEnd := net.Pipe()
	p.next = addrConn{serverEnd, ip}
	accepted, _ := p.l.Accept()
	c, _ := accepted.(*Conn)
	return c, clientEnd
}

func isOpen(c net.Conn) bool {
	_ = c.SetReadDeadline(time.Now())
	_, err := c.Read(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func count(l *Listener) (unauthenticated, addresses int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.unauthenticated.Len(), len(l.addresses)
}

func TestOnlyUnauthenticatedConnectionsAreEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFakeListener(8, Limits{})
		trustedConn, client := p.connect("10.0.0.1")
		trustedConn.Trust()

		_, first := p.connect("10.0.0.2")
		for i := range 200 {
			p.connect(fmt.Sprintf("10.0.0.%d", i))
		}

		if n, _ := count(p.l); !isOpen(client) || isOpen(first) || n != 8 {
			t.Errorf("got trusted connection open = %v, first unauthenticated connection open = %v, %d unauthenticated; want true, false, 8", isOpen(client), isOpen(first), n)
		}

		time.Sleep(idleTimeout + time.Second)
		if !isOpen(client) {
			t.Error("the trusted connection timed out")
		}

		_ = trustedConn.Close()
		if n, addresses := count(p.l); n+addresses != 0 {
			t.Errorf("got %d unauthenticated and %d addresses in the end, want none", n, addresses)
		}
	})
}

func TestPerAddressConnectionLimit(t *testing.T) {
	for _, test := range []struct {
		name  string
		ip    func(i int) string
		trust bool
		want  int
	}{
		{"unauthenticated", func(int) string { return "10.0.0.1" }, false, 4},
		{"trusted", func(int) string { return "10.0.0.1" }, true, 16},
		{"IPv6 network", func(i int) string { return fmt.Sprintf("2001:db8::%d", i) }, false, 4},
		{"proxy", func(int) string { return "192.168.0.1" }, false, 40},
		{"loopback", func(int) string { return "::1" }, false, 40},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := newFakeListener(100, Limits{Connections: 16, Proxies: []netip.Prefix{netip.MustParsePrefix("192.168.0.0/16")}})
			got := 0
			for i := range 40 {
				if c, _ := p.connect(test.ip(i)); c != nil {
					if got++; test.trust {
						c.Trust()
					}
				}
			}

			if other, _ := p.connect("10.0.0.2"); got != test.want || other == nil {
				t.Errorf("%s: got %d connections, another address accepted %v; want %d, true", test.name, got, other != nil, test.want)
			}

			time.Sleep(sameAddressGracePeriod)
			if c, _ := p.connect(test.ip(0)); (c == nil) != test.trust {
				t.Errorf("%s: later connection rejected = %v, want %v", test.name, c == nil, test.trust)
			}
		})
	}
}

func TestOnlyUnauthenticatedClientsAreRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFakeListener(100, Limits{Rate: 10})
		for i := range 100 {
			c, _ := p.connect("10.0.0.1")
			if c == nil || !c.Begin(1) {
				t.Fatalf("connection %d with a credential was rejected", i)
			}
			c.Trust()
			_ = c.Close()
		}

		c, _ := p.connect("10.0.0.1")
		for _, want := range []int{40 - connectionCost, 10} {
			got := 0
			for ; got < 100 && c.Begin(1); got++ {
				if c.Begin(1) {
					t.Fatal("a second request at the same time was accepted")
				}
				c.End()
			}

			if again, _ := p.connect("10.0.0.1"); got != want || again != nil {
				t.Errorf("got %d requests, new connection %v; want %d, false", got, again != nil, want)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestLargeRequestsWaitForTrust(t *testing.T) {
	for trust, want := range map[bool]int64{false: maxUnauthenticatedBytes, true: 1 << 20} {
		synctest.Test(t, func(t *testing.T) {
			c, client := newFakeListener(1, Limits{}).connect("10.0.0.1")
			go func() { _, _ = client.Write(make([]byte, 1<<20)); _ = client.Close() }()
			if trust {
				time.AfterFunc(trustTimeout/2, c.Trust)
			}

			if got, _ := io.Copy(io.Discard, c); got != want {
				t.Errorf("trusted %v: read %d bytes, want %d", trust, got, want)
			}
		})
	}
}

func TestAllowRaisesReadLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, client := newFakeListener(1, Limits{}).connect("10.0.0.1")
		go func() { _, _ = client.Write(make([]byte, 1<<20)); _ = client.Close() }()
		time.AfterFunc(trustTimeout/2, func() { c.Allow(1000) })
		if got, _ := io.Copy(io.Discard, c); got != maxUnauthenticatedBytes+1000 {
			t.Errorf("read %d bytes, want %d", got, maxUnauthenticatedBytes+1000)
		}
	})
}

func TestProxiedClientIsLimitedByItsOwnAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFakeListener(100, Limits{Rate: 10, Connections: 8, Proxies: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}})
		proxy, _ := p.connect("10.0.0.1")
		proxy.Trust()
		defer proxy.Close()

		// admitted tries 100 requests, and calls finish on each one that is admitted.
		admitted := func(client string, finish func(*Request)) (n int) {
			for range 100 {
				if request, ok := proxy.BeginRequest(netip.MustParseAddr(client), true, func() bool { return false }); ok {
					finish(request)
					n++
				}
			}
			return n
		}

		var unfinished []*Request
		if got := admitted("192.0.2.1", func(r *Request) { unfinished = append(unfinished, r) }); got != 2 {
			t.Errorf("got %d requests at a time, want a quarter of 8", got)
		}
		if got := admitted("192.0.2.2", (*Request).Release); got != 40 {
			t.Errorf("got %d requests in a row, want the burst of 40", got)
		}
		if got := admitted("192.0.2.3", (*Request).Trust); got != 100 {
			t.Errorf("got %d requests with a credential, want all 100", got)
		}
		if direct, _ := p.connect("192.0.2.2"); direct != nil {
			t.Error("a rate-limited client was accepted when it bypassed the proxy")
		}

		for _, request := range unfinished {
			request.Release()
		}
		if left := len(p.l.proxied); left != 0 {
			t.Errorf("%d clients are still counted after their requests", left)
		}
	})
}
