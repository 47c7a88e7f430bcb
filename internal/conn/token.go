package conn

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// checkToken validates the credential settings, including that the key or token can be sent safely to every configured address.
func (c *Conn) checkToken() error {
	switch {
	case !c.hasToken():
		return nil
	case c.cfg.APIKey != "" && c.cfg.Token != nil:
		return errors.New("set either APIKey or Token")
	}

	for _, addr := range c.cfg.Addrs {
		if err := c.checkTokenTransport(addr); err != nil {
			return err
		}
	}
	return nil
}

func (c *Conn) hasToken() bool { return c.cfg.APIKey != "" || c.cfg.Token != nil }

// checkTokenTransport returns an error if a token sent to addr would be exposed to eavesdroppers.
func (c *Conn) checkTokenTransport(addr string) error {
	if !c.plaintext() {
		return nil
	}
	host, _, _ := net.SplitHostPort(addr)
	return c.checkPlaintext(addr, host)
}

// checkPlaintext returns an error unless a token may be sent to host without TLS.
func (c *Conn) checkPlaintext(addr, host string) error {
	if c.cfg.AllowPlaintextKey || host == "localhost" || net.ParseIP(host).IsLoopback() {
		return nil
	}
	return fmt.Errorf("the key would be sent to %s in plain text: use TLS (--tls-ca or TLSFiles.CA), "+
		"or allow it in a private network (--allow-plaintext-key or AllowPlaintextKey)", addr)
}

// bearer adds the key or the current token to each call and stream for one node.
type bearer struct {
	cfg          *Config
	plaintextErr error // from checkTokenTransport; needed because Dial checks only the configured addresses, not discovered ones
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (_ map[string]string, err error) {
	if b.plaintextErr != nil {
		return nil, status.Error(codes.Unauthenticated, b.plaintextErr.Error())
	}

	token := b.cfg.APIKey
	if b.cfg.Token != nil {
		if token, err = b.cfg.Token(ctx); err != nil {
			return nil, status.Errorf(codes.Unavailable, "get a token: %v", err)
		}
	}

	token = strings.TrimSpace(token)
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, status.Error(codes.Unauthenticated, "a key or token must be non-empty printable ASCII without spaces")
	}
	return map[string]string{"authorization": "Bearer " + token}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials. It returns false because checkTokenTransport decides whether TLS is required.
func (bearer) RequireTransportSecurity() bool { return false }
