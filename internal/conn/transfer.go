package conn

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// How long a node may neither take nor send bytes.
const (
	// firstStallTimeout applies until one of several nodes was silent, as a node is that has lost its power or its peers. It is
	// longer than an election.
	firstStallTimeout = 6 * time.Second
	// laterStallTimeout applies otherwise, because the whole cluster may be slow. It is longer than the deadline of a command.
	laterStallTimeout = 25 * time.Second
)

var errStalled = errors.New("the node is silent")

// StatusError is an answer over HTTP that is no success.
type StatusError struct {
	Status int
	Detail string
	// IsTemporary is true if the answer has Retry-After.
	IsTemporary bool
	Header      http.Header
}

func (e *StatusError) Error() string { return fmt.Sprintf("%v: %s", e.Unwrap(), e.Detail) }

// Unwrap returns the error of the SDK for the status.
func (e *StatusError) Unwrap() error {
	switch e.Status {
	case http.StatusUnauthorized:
		return ErrUnauthenticated
	case http.StatusForbidden:
		return ErrPermission
	case http.StatusNotFound, http.StatusGone:
		return ErrNotFound
	case http.StatusConflict:
		return ErrConflict
	case http.StatusInsufficientStorage, http.StatusRequestEntityTooLarge:
		return ErrExhausted
	case http.StatusTooManyRequests:
		return ErrUnavailable
	}

	if e.Status >= http.StatusInternalServerError {
		return ErrUnavailable
	}
	return ErrInvalid
}

func statusError(r *http.Response) error {
	const maxDetail = 2 << 10
	text, _ := io.ReadAll(io.LimitReader(r.Body, maxDetail)) // the status says enough
	problem := struct{ Detail string }{strings.TrimSpace(string(text))}
	_ = json.Unmarshal(text, &problem) // tus answers with plain text

	if problem.Detail == "" {
		problem.Detail = r.Status
	}
	return &StatusError{r.StatusCode, problem.Detail, r.Header.Get("Retry-After") != "", r.Header}
}

// newTransport returns the transport for transfers. It has the TLS settings of the gRPC connections.
func (c *Conn) newTransport() *http.Transport {
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		if c.cfg.Dial != nil {
			return c.cfg.Dial(ctx, addr)
		}
		return (&net.Dialer{Timeout: mapTimeout}).DialContext(ctx, network, addr)
	}

	dialTLS := func(ctx context.Context, network, addr string) (net.Conn, error) {
		config := &tls.Config{MinVersion: tls.VersionTLS12}
		if own, ok := c.creds.(*reloadingTLS); ok {
			config = own.current()
		}
		if config.ServerName == "" {
			config.ServerName, _, _ = net.SplitHostPort(addr) // the transport has added a port
		}

		raw, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return tls.Client(raw, config), nil // the transport does the handshake
	}

	const idle, connections, buffer = 30 * time.Second, 64, 64 << 10
	return &http.Transport{
		DialContext: dial, DialTLSContext: dialTLS, DisableCompression: true,
		IdleConnTimeout: idle, MaxIdleConnsPerHost: connections, WriteBufferSize: buffer,
	}
}

// Transfer sends the HTTP requests of one upload or download. It stays with a node until that fails. It is not safe for
// concurrent use.
type Transfer struct {
	c       *Conn
	baseURL string

	// These describe the time since the last progress.
	failed       []string // the bases that the next attempt avoids
	sawStall     bool
	failingSince time.Time
}

// NewTransfer returns a Transfer.
func (c *Conn) NewTransfer() *Transfer { return &Transfer{c: c} }

// baseURLs returns the URLs of the nodes that are up.
func (c *Conn) baseURLs() (list []string) {
	if len(c.cfg.HTTPURLs) > 0 {
		return slices.Clone(c.cfg.HTTPURLs)
	}

	scheme := "https://"
	if c.plaintext() {
		scheme = "http://"
	}

	for _, addr := range c.routes.Load().httpAddrs {
		list = append(list, scheme+addr)
	}
	return list
}

// Send sends a request for a path with its query, and returns an answer with a status of 2xx, whose body the caller must close.
// size is the length of body, which may be nil. Errors are a *StatusError or an ErrUnavailable.
func (t *Transfer) Send(ctx context.Context, method, path string, header http.Header, body io.Reader, size int64) (*http.Response, error) {
	if t.c == nil {
		return nil, fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", ErrInvalid)
	}
	if t.c.ctx.Err() != nil {
		return nil, ErrClosed
	}

	ctx, cancel := context.WithCancelCause(ctx)
	w := &watchdog{cancel: cancel, limit: laterStallTimeout}
	if !t.sawStall && len(t.c.baseURLs()) > 1 {
		w.limit = firstStallTimeout
	}

	w.timer = time.AfterFunc(w.limit, func() { cancel(errStalled) })
	q, err := t.request(ctx, method, path, header)
	if err != nil {
		w.end()
		return nil, err
	}

	if size > 0 {
		q.Body = io.NopCloser(&sentBody{body, w})
		q.ContentLength = size
	}

	r, err := t.c.transport.RoundTrip(q)
	if err != nil {
		w.end()
		return nil, fmt.Errorf("%w: %s: %w", ErrUnavailable, t.baseURL, err)
	}

	r.Body = &receivedBody{r.Body, w}
	if r.StatusCode/100 != 2 {
		defer r.Body.Close()
		return nil, statusError(r)
	}

	w.timer.Stop()
	return r, nil
}

func (t *Transfer) request(ctx context.Context, method, path string, header http.Header) (*http.Request, error) {
	if t.baseURL == "" {
		all := t.c.baseURLs()
		if fresh := slices.DeleteFunc(slices.Clone(all), func(base string) bool { return slices.Contains(t.failed, base) }); len(fresh) > 0 {
			all = fresh
		}
		if len(all) == 0 {
			return nil, fmt.Errorf("%w: no node is known to be up", ErrUnavailable)
		}
		t.baseURL = strings.TrimRight(all[rand.IntN(len(all))], "/")
	}

	q, err := http.NewRequestWithContext(ctx, method, t.baseURL+path, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}

	if q.Header = header.Clone(); q.Header == nil {
		q.Header = make(http.Header)
	}

	q.Header.Set(pb.HeaderCluster, t.c.ClusterID())
	if !t.c.hasToken() {
		return q, nil
	}

	credential := bearer{cfg: &t.c.cfg}
	if q.URL.Scheme == "http" {
		credential.plaintextErr = t.c.checkPlaintext(q.URL.Host, q.URL.Hostname())
	}

	values, err := credential.GetRequestMetadata(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: %s", resultErrors[status.Code(err)], status.Convert(err).Message())
	}

	q.Header.Set("Authorization", values["authorization"])
	return q, nil
}

// Progress records that bytes have moved, which gives the transfer all its time for retries again.
func (t *Transfer) Progress() { t.failingSince, t.failed, t.sawStall = time.Time{}, nil, false }

// Retry returns nil if the caller should try again after err, which is then done on another node. It gives up on errors other
// than ErrUnavailable, and after Config.Timeout without progress.
func (t *Transfer) Retry(ctx context.Context, err error) error {
	if !errors.Is(err, ErrUnavailable) {
		return err
	}
	if t.failingSince.IsZero() {
		t.failingSince = time.Now()
	}

	isSilent := errors.Is(err, errStalled)
	if isSilent { // nodes that have refused at once are a better choice than this one
		t.failed = nil
		t.sawStall = true
	}

	t.failed = append(t.failed, t.baseURL)
	t.baseURL = ""

	waited := time.Since(t.failingSince)
	if waited >= t.c.cfg.Timeout {
		return err
	}

	if ended := sleep.For(ctx, min(max(waited/2, 20*time.Millisecond), time.Second)); ended != nil {
		return fmt.Errorf("%w: %w", ended, err)
	}
	if isSilent || len(t.failed) >= len(t.c.baseURLs()) {
		_ = t.c.refresh(ctx) // after an error, the known nodes are tried again
	}
	return nil
}

// watchdog cancels a request whose node is silent.
type watchdog struct {
	limit  time.Duration
	timer  *time.Timer
	cancel context.CancelCauseFunc
}

func (w *watchdog) end() {
	w.timer.Stop()
	w.cancel(nil)
}

type sentBody struct {
	io.Reader
	w *watchdog
}

func (b *sentBody) Read(p []byte) (int, error) {
	b.w.timer.Reset(b.w.limit)
	return b.Reader.Read(p)
}

// receivedBody watches only while it is read, because its caller may be slow.
type receivedBody struct {
	io.ReadCloser
	w *watchdog
}

func (b *receivedBody) Read(p []byte) (int, error) {
	b.w.timer.Reset(b.w.limit)
	defer b.w.timer.Stop()
	return b.ReadCloser.Read(p)
}

func (b *receivedBody) Close() error {
	defer b.w.end()
	return b.ReadCloser.Close()
}
