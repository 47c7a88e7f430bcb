package conn

import (
	"cmp"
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
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// A request is considered stalled, and is canceled, if no bytes are sent or received for one of these timeouts.
const (
	// firstStallTimeout applies while another node is worth trying; see Transfer.stallTimeout. It detects a node that has lost power or
	// is partitioned, and is longer than an election.
	firstStallTimeout = 6 * time.Second
	// laterStallTimeout applies otherwise, because the whole cluster may be slow. It is longer than a command's deadline.
	laterStallTimeout = 25 * time.Second
)

const httpURLAdvice = "set --http-url or HTTPURLs"

var errStalled = errors.New("the transfer stalled: the node is not responding")

// StatusError is an HTTP response with a status other than 2xx.
type StatusError struct {
	Status int
	// Reason is empty if the response names none.
	Reason string
	Detail string
	// IsTemporary is true if the response has a Retry-After header.
	IsTemporary bool
	Header      http.Header
}

func (e *StatusError) Error() string { return e.Unwrap().Error() }

// Unwrap returns the *apierror.Error that corresponds to the response.
func (e *StatusError) Unwrap() error {
	// The status decides the kind, and so whether a transfer is retried. A reason of another kind would contradict it.
	err := newError(e.kind(), "", e.Detail)
	if errors.Is(kindOfReason[e.Reason], e.kind()) {
		err.Reason = e.Reason
	}

	if seconds, parseErr := strconv.Atoi(e.Header.Get("Retry-After")); parseErr == nil {
		err.RetryAfter = time.Duration(seconds) * time.Second
	}
	return err
}

// kind returns the sentinel error that corresponds to the status.
func (e *StatusError) kind() error {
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

func statusError(resp *http.Response) error {
	const maxDetail = 2 << 10
	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxDetail)) // on an error, the status alone is reported
	problem := struct{ Reason, Detail string }{Detail: strings.TrimSpace(string(text))}
	_ = json.Unmarshal(text, &problem) // fails for tus endpoints, which respond with plain text

	// Their text has the form "ERR_REASON: message".
	if rest, isTus := strings.CutPrefix(string(text), "ERR_"); isTus {
		problem.Reason, _, _ = strings.Cut(rest, ":")
	}

	return &StatusError{
		Status: resp.StatusCode, Reason: problem.Reason, Detail: cmp.Or(problem.Detail, resp.Status),
		IsTemporary: resp.Header.Get("Retry-After") != "", Header: resp.Header,
	}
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

	return &http.Transport{
		DialContext:         dial,
		DialTLSContext:      dialTLS,
		DisableCompression:  true,
		IdleConnTimeout:     30 * time.Second,
		MaxIdleConnsPerHost: 64,
		WriteBufferSize:     64 << 10,
	}
}

// Transfer sends the HTTP requests of one upload or download. It sticks to one node until that node fails. It is not safe for
// concurrent use.
type Transfer struct {
	c       *Conn
	baseURL string

	// Failures since bytes were last transferred; see RecordProgress.
	failed       []string // base URLs that the next attempt avoids
	stalls       int
	failingSince time.Time
}

// NewTransfer returns a Transfer.
func (c *Conn) NewTransfer() *Transfer { return &Transfer{c: c} }

// NewTransferPerNode returns a Transfer for each live node that the client may dial. It stays with its node until Retry is called.
func (c *Conn) NewTransferPerNode() (transfers []*Transfer) {
	for _, url := range c.nodeURLs() {
		transfers = append(transfers, &Transfer{c: c, baseURL: url})
	}
	return transfers
}

// baseURLs returns the configured HTTP URLs, or else nodeURLs.
func (c *Conn) baseURLs() []string {
	if len(c.cfg.HTTPURLs) > 0 {
		return slices.Clone(c.cfg.HTTPURLs)
	}
	return c.nodeURLs()
}

// nodeURLs returns the HTTP URLs that the live nodes advertise, if the client may dial them.
func (c *Conn) nodeURLs() (list []string) {
	if c.cfg.NoDiscovery {
		return nil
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

// Send makes one HTTP request and returns a 2xx response, whose body the caller must close. path includes the query string, and
// size is the length of body, which may be nil. Any other status is returned as a *StatusError, and a network failure or stall as
// ErrUnavailable. Send does not retry; see Retry.
func (t *Transfer) Send(ctx context.Context, method, path string, header http.Header, body io.Reader, size int64) (*http.Response, error) {
	if t.c == nil {
		return nil, fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", ErrInvalid)
	}
	if t.c.ctx.Err() != nil {
		return nil, ErrClosed
	}
	if t.c.cfg.NoDiscovery && len(t.c.cfg.HTTPURLs) == 0 {
		return nil, fmt.Errorf("%w: uploads and downloads without discovery need a URL: %s", ErrInvalid, httpURLAdvice)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	w := &watchdog{cancel: cancel, limit: t.stallTimeout()}
	w.timer = time.AfterFunc(w.limit, func() { cancel(errStalled) })
	req, err := t.request(ctx, method, path, header)
	if err != nil {
		w.end()
		return nil, err
	}

	if size > 0 {
		req.Body = io.NopCloser(&sentBody{body, w})
		req.ContentLength = size
	}

	resp, err := t.c.transport.RoundTrip(req)
	if err != nil {
		w.end()
		if len(t.c.cfg.HTTPURLs) == 0 && !slices.ContainsFunc(t.c.routes.Load().addrs, t.c.reachability.responds) {
			err = fmt.Errorf("%w (if the addresses that the nodes advertise are unreachable, %s)", err, httpURLAdvice)
		}
		return nil, fmt.Errorf("%w: %s: %w", ErrUnavailable, t.baseURL, err)
	}

	resp.Body = &receivedBody{resp.Body, w}
	if resp.StatusCode/100 != 2 {
		defer resp.Body.Close()
		return nil, statusError(resp)
	}

	w.timer.Stop()
	return resp, nil
}

// stallTimeout returns how long the next request may go without progress.
func (t *Transfer) stallTimeout() time.Duration {
	quickAttempts := 0
	switch {
	case len(t.c.baseURLs()) > 1:
		quickAttempts = 1
	case t.c.routes.Load().live > 1: // the only URL may be a load balancer, which can pick the same node again
		quickAttempts = 2
	}

	if t.stalls < quickAttempts {
		return firstStallTimeout
	}
	return laterStallTimeout
}

// request builds an authenticated request. If the transfer has no node, it picks a random one, preferring those that have not failed.
func (t *Transfer) request(ctx context.Context, method, path string, header http.Header) (*http.Request, error) {
	if t.baseURL == "" {
		all := t.c.baseURLs()
		untried := slices.DeleteFunc(slices.Clone(all), func(base string) bool { return slices.Contains(t.failed, base) })
		if len(untried) > 0 {
			all = untried
		}
		if len(all) == 0 {
			return nil, fmt.Errorf("%w: no node is known to be up", ErrUnavailable)
		}
		t.baseURL = strings.TrimRight(all[rand.IntN(len(all))], "/")
	}

	req, err := http.NewRequestWithContext(ctx, method, t.baseURL+path, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}

	req.Header = header.Clone()
	if req.Header == nil {
		req.Header = make(http.Header)
	}

	req.Header.Set(pb.HeaderCluster, t.c.ClusterID())
	if !t.c.hasToken() {
		return req, nil
	}

	credential := bearer{cfg: &t.c.cfg}
	if req.URL.Scheme == "http" {
		credential.plaintextErr = t.c.checkPlaintext(req.URL.Host, req.URL.Hostname())
	}

	values, err := credential.GetRequestMetadata(ctx)
	if authErr := AsAuthError(err); authErr != nil {
		return nil, authErr
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s", ErrUnavailable, status.Convert(err).Message())
	}

	req.Header.Set("Authorization", values["authorization"])
	return req, nil
}

// RecordProgress records that bytes were transferred, which resets the retry timeout and forgets earlier failures.
func (t *Transfer) RecordProgress() {
	t.failingSince = time.Time{}
	t.failed = nil
	t.stalls = 0
}

// Retry decides whether to try again after err. If so, it backs off and returns nil, and the next Send prefers another node. It
// returns an error if err is not an ErrUnavailable, if ctx ends, or after Config.Timeout without progress.
func (t *Transfer) Retry(ctx context.Context, err error) error {
	if !errors.Is(err, ErrUnavailable) {
		return err
	}
	if t.failingSince.IsZero() {
		t.failingSince = time.Now()
	}

	isStall := errors.Is(err, errStalled)
	if isStall { // nodes that failed fast are a better choice than one that stalls
		t.failed = nil
		t.stalls++
		t.c.transport.CloseIdleConnections() // behind a load balancer, they may lead to the same node
	}

	t.failed = append(t.failed, t.baseURL)
	t.baseURL = ""

	waited := time.Since(t.failingSince)
	if waited >= t.c.cfg.Timeout {
		return err
	}

	if ctxErr := sleep.For(ctx, min(max(waited/2, 20*time.Millisecond), time.Second)); ctxErr != nil {
		return fmt.Errorf("%w: %w", ctxErr, err)
	}
	if isStall || len(t.failed) >= len(t.c.baseURLs()) {
		_ = t.c.refresh(ctx) // after an error, the known nodes are tried again
	}
	return nil
}

// watchdog cancels a request that has stalled.
type watchdog struct {
	limit  time.Duration
	timer  *time.Timer
	cancel context.CancelCauseFunc
}

func (w *watchdog) end() {
	w.timer.Stop()
	w.cancel(nil)
}

// sentBody is a request body that resets the watchdog whenever the transport reads from it.
type sentBody struct {
	io.Reader
	w *watchdog
}

func (b *sentBody) Read(p []byte) (int, error) {
	b.w.timer.Reset(b.w.limit)
	return b.Reader.Read(p)
}

// receivedBody is a response body that arms the watchdog only during Read, so that a slow caller is not mistaken for a stall.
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
