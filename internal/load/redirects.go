package load

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"time"
)

const (
	userAgent    = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"
	visitTimeout = 10 * time.Second
)

// Redirects returns an OpFunc that requests the short link codes[key] over HTTP/1.1 and expects status 302. Each caller keeps a connection
// to one of addrs until stop is called. It avoids http.Client, which would use more CPU time than the server under test.
//
// Like a load balancer, a caller moves to the next address if its connection fails or the status is 503.
// It uses TLS unless config is nil.
func Redirects(addrs, codes []string, callers int, config *tls.Config) (work OpFunc, stop func()) {
	dialer := &net.Dialer{Timeout: visitTimeout}
	dial := dialer.DialContext
	if config != nil {
		dial = (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext
	}

	visitors := make([]visitor, callers)
	for i := range visitors {
		visitors[i].dial = dial
		visitors[i].addrIndex = i % len(addrs)
	}

	work = func(ctx context.Context, caller, key int) (err error) {
		v := &visitors[caller]
		for range len(addrs) + 1 { // try the first address twice: its server may have restarted since the last request
			if err = v.visit(ctx, addrs[v.addrIndex], codes[key]); err == nil {
				return nil
			}

			v.close()
			if errors.Is(err, errNoRedirect) || ctx.Err() != nil {
				return err
			}
			v.addrIndex = (v.addrIndex + 1) % len(addrs)
		}
		return err
	}

	return work, func() {
		for i := range visitors {
			visitors[i].close()
		}
	}
}

var errNoRedirect = errors.New("want 302")

// visitor is the HTTP connection of one caller.
type visitor struct {
	addrIndex int // index of the current server in addrs
	dial      func(ctx context.Context, network, addr string) (net.Conn, error)
	conn      net.Conn // nil until the next visit
	responses *bufio.Reader
}

func (v *visitor) visit(ctx context.Context, addr, code string) (err error) {
	if v.conn == nil {
		if v.conn, err = v.dial(ctx, "tcp", addr); err != nil {
			return err
		}
		v.responses = bufio.NewReader(v.conn)
	}

	if err := v.conn.SetDeadline(time.Now().Add(visitTimeout)); err != nil {
		return err
	}
	if _, err := fmt.Fprintf(v.conn, "GET /%s HTTP/1.1\r\nHost: %s\r\nUser-Agent: %s\r\n\r\n", code, addr, userAgent); err != nil {
		return err
	}

	r, err := http.ReadResponse(v.responses, nil)
	if err != nil {
		return err
	}
	defer r.Body.Close() // reads the rest of the response

	if r.StatusCode == http.StatusServiceUnavailable {
		return fmt.Errorf("GET %s/%s: status %s", addr, code, r.Status)
	}
	if r.StatusCode != http.StatusFound {
		return fmt.Errorf("GET %s/%s: status %s, %w", addr, code, r.Status, errNoRedirect)
	}
	return nil
}

func (v *visitor) close() {
	if v.conn != nil {
		_ = v.conn.Close() // nothing is buffered
		v.conn = nil
	}
}
