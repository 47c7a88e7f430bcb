// Package webhook sends HTTP requests to other services, signed as https://www.standardwebhooks.com specifies. Retries
// are up to the caller.
package webhook

import (
	"bytes"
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
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	secretPrefix     = "whsec_"
	requestTimeout   = 15 * time.Second
	drainBodyTimeout = 250 * time.Millisecond // short, because only the status matters
	readBodyTimeout  = 3 * time.Second        // used when the caller needs the response body
	maxURLBytes      = 1024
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

// CheckURL returns an error if target is not a valid URL for a receiver.
func CheckURL(target string) error {
	u, err := url.Parse(target)
	switch {
	case len(target) > maxURLBytes:
		return fmt.Errorf("url has %d bytes, the maximum is %d", len(target), maxURLBytes)
	case err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Hostname() == "":
		return errors.New("url must be an http or https URL")
	case u.User != nil || u.Fragment != "":
		return errors.New("url must not have a user, a password or a fragment")
	case strings.Contains(u.RawQuery, " "): // net/http would send it unescaped
		return errors.New("url has a space in its query: write it as %20")
	case u.Port() != "":
		if port, err := strconv.ParseUint(u.Port(), 10, 16); err != nil || port == 0 {
			return errors.New("the port of url must be 1 to 65535")
		}
	}

	return nil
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
		t.DialContext = (&net.Dialer{Timeout: requestTimeout}).DialContext
		t.Proxy = http.ProxyFromEnvironment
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
func (c *Client) RoundTrip(r *http.Request) (*http.Response, error) { return c.transport.RoundTrip(r) }

// Close closes idle connections.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Send signs a JSON body with a key from ParseSecret and posts it. All attempts of a message must have the same id.
func (c *Client) Send(ctx context.Context, target string, key []byte, id string, body []byte) error {
	return c.Post(ctx, target, SignatureHeaders(key, id, body), body)
}

// SignatureHeaders returns the Standard Webhooks headers for a JSON body: its id, the current time and the HMAC signature.
func SignatureHeaders(key []byte, id string, body []byte) http.Header {
	now := strconv.FormatInt(time.Now().Unix(), 10)
	return http.Header{
		"Content-Type":      {"application/json"},
		"Webhook-Id":        {id},
		"Webhook-Timestamp": {now},
		"Webhook-Signature": {sign(key, id, now, body)},
	}
}

func sign(key []byte, id, timestamp string, body []byte) string {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(id + "." + timestamp + "."))
	mac.Write(body)
	return "v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil))
}

// Post posts a body without signing it. It returns an error unless a status of 2xx arrives within 15 seconds. Errors
// contain neither the path of the URL nor the body of the response.
func (c *Client) Post(ctx context.Context, target string, header http.Header, body []byte) error {
	resp, err := c.exchange(ctx, target, header, body, drainBodyTimeout)
	if err == nil && resp.Status/100 != 2 {
		return fmt.Errorf("the receiver responded with status %d", resp.Status)
	}
	return err
}

// Response is the response of a receiver.
type Response struct {
	Status int
	Header http.Header
	// Body has at most 64 KiB. It is incomplete if the receiver was slow.
	Body []byte
}

// Exchange is like Post, but returns the response regardless of its status. On error, sent reports whether the request may have
// reached the receiver.
func (c *Client) Exchange(ctx context.Context, target string, header http.Header, body []byte) (_ Response, sent bool, _ error) {
	var wrote atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteHeaders: func() { wrote.Store(true) }})
	resp, err := c.exchange(ctx, target, header, body, readBodyTimeout)
	return resp, wrote.Load(), err
}

func (c *Client) exchange(ctx context.Context, target string, header http.Header, body []byte, bodyTimeout time.Duration) (Response, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, requestTimeout, errTimeout)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return Response{}, errors.New("the URL is not valid")
	}

	req.Header = header
	httpResp, err := c.transport.RoundTrip(req)
	if err != nil {
		return Response{}, err
	}
	defer httpResp.Body.Close()

	resp := Response{Status: httpResp.StatusCode, Header: httpResp.Header}

	// Reading the body lets the connection be reused. Skip that after status 101: the body is then the raw connection, whose
	// reads ignore ctx.
	if httpResp.StatusCode != http.StatusSwitchingProtocols && httpResp.ContentLength != 0 {
		defer time.AfterFunc(bodyTimeout, cancel).Stop()
		resp.Body, _ = io.ReadAll(io.LimitReader(httpResp.Body, maxResponseBytes))
	}
	return resp, nil
}
