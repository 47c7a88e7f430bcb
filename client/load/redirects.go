package load

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"time"
)

const (
	browser      = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"
	visitTimeout = 10 * time.Second
)

// Redirects returns work that requests /codes[key] over HTTP/1.1 and expects status 302. Each caller keeps a connection
// to one of addrs until stop is called. It does not use http.Client, which needs more CPU time than the server.
func Redirects(addrs, codes []string, callers int) (work Work, stop func()) {
	return RedirectsTLS(addrs, codes, callers, nil)
}

// RedirectsTLS is like Redirects, but uses TLS unless config is nil.
func RedirectsTLS(addrs, codes []string, callers int, config *tls.Config) (work Work, stop func()) {
	dialer := &net.Dialer{Timeout: visitTimeout}
	dial := dialer.DialContext
	if config != nil {
		dial = (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext
	}
	visitors := make([]visitor, callers)
	for i := range visitors {
		visitors[i].dial = dial
	}
	work = func(ctx context.Context, caller, key int) error {
		err := visitors[caller].visit(ctx, addrs[caller%len(addrs)], codes[key])
		if err != nil {
			visitors[caller].close()
		}
		return err
	}
	return work, func() {
		for i := range visitors {
			visitors[i].close()
		}
	}
}

type visitor struct {
	dial    func(ctx context.Context, network, addr string) (net.Conn, error)
	conn    net.Conn // nil until the next visit
	answers *bufio.Reader
}

func (v *visitor) visit(ctx context.Context, addr, code string) (err error) {
	if v.conn == nil {
		if v.conn, err = v.dial(ctx, "tcp", addr); err != nil {
			return err
		}
		v.answers = bufio.NewReader(v.conn)
	}
	if err := v.conn.SetDeadline(time.Now().Add(visitTimeout)); err != nil {
		return err
	}
	if _, err := fmt.Fprintf(v.conn, "GET /%s HTTP/1.1\r\nHost: %s\r\nUser-Agent: %s\r\n\r\n", code, addr, browser); err != nil {
		return err
	}
	r, err := http.ReadResponse(v.answers, nil)
	if err != nil {
		return err
	}
	defer r.Body.Close() // reads the rest of the response
	if r.StatusCode != http.StatusFound {
		return fmt.Errorf("GET %s/%s: status %s, want 302", addr, code, r.Status)
	}
	return nil
}

func (v *visitor) close() {
	if v.conn != nil {
		_ = v.conn.Close() // nothing is buffered
		v.conn = nil
	}
}
