package servertls

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// handshakeTimeout is the maximum time from connecting to the end of the handshake.
const handshakeTimeout = 5 * time.Second

// handshakeRecord is the first byte that every TLS client sends.
const handshakeRecord = 0x16

// Port configures a listener.
type Port struct {
	Config *tls.Config
	// Optional makes the listener also accept clients without TLS.
	Optional bool
	// PlaintextResponse is the message sent to plaintext clients if TLS is required.
	PlaintextResponse string
	// Admit can reject a connection after its handshake. A connection with a client certificate is closed once the returned function
	// valid reports false. Both Admit and valid may be nil.
	Admit func(ctx context.Context, raw net.Conn, state tls.ConnectionState) (valid func() bool, _ error)
	// Failed is called for each failed handshake.
	Failed func()
}

// listener performs TLS handshakes concurrently, so that Accept returns only connections whose handshake is complete.
type listener struct {
	net.Listener
	certs    *Certificates
	port     Port
	accepted chan net.Conn
	errs     chan error
	closed   <-chan struct{}
	stop     context.CancelFunc
	wg       sync.WaitGroup
}

// Listen returns a listener whose connections are of type *tls.Conn, except for plaintext clients when port.Optional is set.
// inner must limit the number of connections.
func (c *Certificates) Listen(inner net.Listener, port Port) net.Listener {
	ctx, stop := context.WithCancel(context.Background())
	l := &listener{Listener: inner, certs: c, port: port, accepted: make(chan net.Conn), errs: make(chan error), closed: ctx.Done(), stop: stop}
	l.wg.Go(func() {
		for {
			raw, err := inner.Accept()
			if err == nil {
				l.wg.Go(func() { l.handshakeAndDeliver(ctx, &conn{Conn: raw, certs: c}) })
				continue
			}

			select {
			case l.errs <- err:
			case <-l.closed:
				return
			}
		}
	})

	return l
}

// handshakeAndDeliver performs the handshake on raw and passes the connection to Accept, or closes it on failure or timeout.
func (l *listener) handshakeAndDeliver(ctx context.Context, raw *conn) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()

	stopCloseOnTimeout := context.AfterFunc(ctx, func() { _ = raw.Close() })
	c, err := l.handshake(ctx, raw)
	if stopCloseOnTimeout() && err == nil {
		select {
		case l.accepted <- c:
			return
		case <-ctx.Done():
		}
	}

	if err != nil && !errors.Is(err, io.EOF) { // load balancer health checks connect and close without sending
		l.port.Failed()
		l.certs.log.Debug("TLS handshake failed", "listener", l.Addr().String(), "error", withoutAddresses(err))
	}

	_ = raw.Close()
}

// withoutAddresses strips the client's IP address from a network error, to keep it out of the log.
func withoutAddresses(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err
	}
	return err
}

func (l *listener) handshake(ctx context.Context, raw *conn) (net.Conn, error) {
	first := make([]byte, 1)
	n, err := io.ReadAtLeast(raw, first, 1)
	if err != nil {
		return nil, err
	}

	if raw.peeked = first[:n]; first[0] != handshakeRecord {
		if l.port.Optional {
			return raw, nil
		}
		_, _ = io.WriteString(raw, l.port.PlaintextResponse)
		linger(raw)
		return nil, errors.New("the client does not use TLS")
	}

	c := tls.Server(raw, l.port.Config)
	if err := c.HandshakeContext(ctx); err != nil {
		linger(raw)
		return nil, err
	}

	state := c.ConnectionState()
	var valid func() bool
	if l.port.Admit != nil {
		valid, err = l.port.Admit(ctx, raw.Conn, state)
	}
	if len(state.VerifiedChains) > 0 {
		l.certs.watch(raw, &client{chain: state.PeerCertificates, stillAdmitted: valid})
	}
	return c, err
}

// linger briefly drains the connection so that the client can read why the handshake failed. Closing with unread data would send
// a TCP reset instead.
func linger(c net.Conn) {
	_ = c.SetReadDeadline(time.Now().Add(time.Second))
	_, _ = io.CopyN(io.Discard, c, 16<<10)
}

// Accept implements net.Listener.
func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.accepted:
		return c, nil
	case err := <-l.errs:
		return nil, err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener. It aborts all pending handshakes.
func (l *listener) Close() error {
	l.stop()
	err := l.Listener.Close()
	l.wg.Wait()
	return err
}

// conn is the raw connection underneath TLS.
type conn struct {
	net.Conn
	certs  *Certificates
	peeked []byte // the first byte, which was read to detect TLS
}

// Read implements net.Conn.
func (c *conn) Read(b []byte) (int, error) {
	if len(c.peeked) == 0 {
		return c.Conn.Read(b)
	}
	n := copy(b, c.peeked)
	c.peeked = c.peeked[n:]
	return n, nil
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.certs.forget(c)
	return c.Conn.Close()
}

// GRPC returns transport credentials for a gRPC server whose listener comes from Listen. They expose the TLS connection state to
// handlers.
func GRPC() credentials.TransportCredentials { return passthrough{insecure.NewCredentials()} }

// passthrough is the gRPC transport credentials for connections whose TLS handshake the listener has already done.
type passthrough struct {
	credentials.TransportCredentials
}

// ServerHandshake implements credentials.TransportCredentials.
func (h passthrough) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	secure, ok := c.(*tls.Conn)
	if !ok {
		return h.TransportCredentials.ServerHandshake(c)
	}

	info := credentials.TLSInfo{State: secure.ConnectionState()}
	info.SecurityLevel = credentials.PrivacyAndIntegrity
	return c, info, nil
}

// Clone implements credentials.TransportCredentials.
func (h passthrough) Clone() credentials.TransportCredentials { return h }
