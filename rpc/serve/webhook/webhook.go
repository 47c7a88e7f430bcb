// Package webhook sends HTTP requests to other services. A Sender signs them as https://www.standardwebhooks.com specifies, and has a
// circuit breaker and a delivery status for each endpoint. Data types keep their messages in their own durable queues: they call
// Sender.Admit and Sender.Send for each attempt, and retry with Backoff. Client is the HTTP client underneath, which enforces the rules
// against server-side request forgery.
package webhook

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	secretPrefix     = "whsec_"
	requestTimeout   = 15 * time.Second
	drainBodyTimeout = 250 * time.Millisecond // short, because only the status matters
	readBodyTimeout  = 3 * time.Second        // used when the caller needs the response body
	maxRetryAfter    = time.Hour
	maxResponseBytes = 64 << 10 // read limit in bytes, for the header and the body separately
)

var errTimeout = fmt.Errorf("the receiver did not respond within %v", requestTimeout)

// NewSecret returns a random secret.
func NewSecret() string {
	var key [32]byte
	_, _ = rand.Read(key[:]) // never fails
	return FormatSecret(key[:])
}

// FormatSecret is the inverse of ParseSecret.
func FormatSecret(key []byte) string { return secretPrefix + base64.StdEncoding.EncodeToString(key) }

// ParseSecret decodes a secret of the form whsec_BASE64 and returns the signing key.
func ParseSecret(secret string) ([]byte, error) {
	text, ok := strings.CutPrefix(secret, secretPrefix)
	key, err := base64.StdEncoding.DecodeString(text)
	if !ok || err != nil || len(key) < 24 || len(key) > 64 {
		return nil, errors.New("secret must be whsec_ followed by 24 to 64 bytes in base64")
	}
	return key, nil
}

// EncryptSecret encrypts the key of the given secret for storage. If given is empty, it returns the stored ciphertext, or generates
// a secret if there is none.
func EncryptSecret(c *fieldcrypt.Cipher, given string, stored, associatedData []byte) (encrypted []byte, generated string, _ error) {
	if given == "" {
		if len(stored) > 0 {
			return stored, "", nil
		}
		generated = NewSecret()
	}

	key, err := ParseSecret(cmp.Or(given, generated))
	if err != nil {
		return nil, "", serve.Invalidf("%v", err)
	}

	encrypted, err = c.Encrypt(key, associatedData)
	return encrypted, generated, err
}

// Client sends requests. It follows no redirects, and is safe for concurrent use.
type Client struct{ transport *http.Transport }

// Dialer opens connections, like net.Dialer.DialContext.
type Dialer func(ctx context.Context, network, address string) (net.Conn, error)

// NewClient returns a client. If dial is nil, the client uses the default dialer and the proxy configured in the environment.
func NewClient(dial Dialer) *Client {
	t := &http.Transport{
		DialContext: dial, ForceAttemptHTTP2: true, TLSHandshakeTimeout: requestTimeout, MaxResponseHeaderBytes: maxResponseBytes,
		MaxIdleConnsPerHost: 128, IdleConnTimeout: time.Minute,
		HTTP2: &http.HTTP2Config{SendPingTimeout: requestTimeout}, // otherwise retries would reuse a dead connection
	}

	if dial == nil {
		t.DialContext = (&net.Dialer{Timeout: requestTimeout, Control: checkDial}).DialContext
		t.Proxy = checkedProxy
	}
	return &Client{t}
}

// NewHTTP2Client is like NewClient, but uses only HTTP/2, including cleartext HTTP/2 (h2c).
func NewHTTP2Client(dial Dialer) *Client {
	c := NewClient(dial)
	c.transport.Protocols = new(http.Protocols)
	c.transport.Protocols.SetHTTP2(true)
	c.transport.Protocols.SetUnencryptedHTTP2(true)
	return c
}

// RoundTrip implements http.RoundTripper, for libraries that send their own requests.
func (c *Client) RoundTrip(r *http.Request) (*http.Response, error) {
	if err := checkHost(r.URL.Hostname()); err != nil {
		if r.Body != nil {
			_ = r.Body.Close() // as http.RoundTripper requires
		}
		return nil, err
	}
	return c.transport.RoundTrip(r)
}

// Close closes idle connections.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

func sign(key []byte, id, timestamp string, body []byte) string {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(id + "." + timestamp + "."))
	mac.Write(body)
	return "v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil))
}

// Response is the response of a receiver.
type Response struct {
	// Sent reports whether the request may have reached the receiver. It is also set along with an error.
	Sent bool
	// Status is 0 if there was no response.
	Status int
	Header http.Header
	// Body has at most 64 KiB. It is incomplete if the receiver was slow.
	Body []byte
}

// IsTemporary reports whether a status means that the receiver is unavailable, rather than that it rejects the message.
func IsTemporary(status int) bool {
	return status == http.StatusRequestTimeout || status == http.StatusTooManyRequests || status >= http.StatusInternalServerError
}

// RetryAfter returns the delay in the Retry-After header, which is a number of seconds or a date, or 0. It is at most an hour.
func (r Response) RetryAfter() time.Duration {
	text := r.Header.Get("Retry-After")
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return min(time.Duration(seconds)*time.Second, maxRetryAfter)
	}

	if at, err := http.ParseTime(text); err == nil {
		return min(max(time.Until(at), 0), maxRetryAfter)
	}
	return 0
}

// Exchange posts a body, and returns the response regardless of its status. It fails if none arrives within 15 seconds.
func (c *Client) Exchange(ctx context.Context, target string, header http.Header, body []byte) (Response, error) {
	return c.exchange(ctx, target, header, body, readBodyTimeout)
}

func (c *Client) exchange(ctx context.Context, target string, header http.Header, body []byte, bodyTimeout time.Duration) (Response, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, requestTimeout, errTimeout)
	defer cancel()

	var sent atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteHeaders: func() { sent.Store(true) }})
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return Response{}, errors.New("the URL is not valid")
	}

	req.Header = header
	httpResp, err := c.RoundTrip(req)
	if err != nil {
		return Response{Sent: sent.Load()}, err
	}
	defer httpResp.Body.Close()

	resp := Response{Sent: true, Status: httpResp.StatusCode, Header: httpResp.Header}

	// Reading the body lets the connection be reused. Skip that after status 101: the body is then the raw connection, whose
	// reads ignore ctx.
	if httpResp.StatusCode != http.StatusSwitchingProtocols && httpResp.ContentLength != 0 {
		defer time.AfterFunc(bodyTimeout, cancel).Stop()
		resp.Body, _ = io.ReadAll(io.LimitReader(httpResp.Body, maxResponseBytes))
	}
	return resp, nil
}
