package conn

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/certs"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// TLSFiles holds the paths of PEM files. It is documented on client.TLSFiles.
type TLSFiles struct{ CA, Cert, Key string }

// transport returns the credentials for all connections.
func (cfg *Config) transport() (_ credentials.TransportCredentials, err error) {
	files := cfg.TLSFiles
	useTLS := cfg.TLS != nil || files != TLSFiles{}
	switch {
	case useTLS && cfg.Creds != nil:
		return nil, errors.New("set either Creds, or TLS and TLSFiles")
	case cfg.Creds != nil:
		return cfg.Creds, nil
	case !useTLS:
		return insecure.NewCredentials(), nil
	case (files.Cert == "") != (files.Key == ""):
		return nil, errors.New("a client certificate needs both a certificate file and a key file")
	}

	t := &reloadingTLS{base: &tls.Config{}}
	if cfg.TLS != nil {
		t.base = cfg.TLS.Clone()
	}
	t.base.MinVersion = cmp.Or(t.base.MinVersion, tls.VersionTLS13)

	if files.CA != "" {
		if t.roots, err = certs.LoadBundle(files.CA); err != nil {
			return nil, fmt.Errorf("read the CA: %w", err)
		}
	}

	if files.Cert != "" {
		if t.pair, err = certs.LoadPair(files.Cert, files.Key, x509.ExtKeyUsageClientAuth); err != nil {
			return nil, fmt.Errorf("read the client certificate: %w", err)
		}
		t.base.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &t.pair.Current().Certificate, nil
		}
	}

	t.TransportCredentials = credentials.NewTLS(t.base)
	return t, nil
}

// reloadingTLS uses the current contents of TLSFiles for each handshake.
type reloadingTLS struct {
	credentials.TransportCredentials
	base  *tls.Config
	roots *certs.Files[certs.Bundle] // may be nil
	pair  *certs.Files[certs.Pair]   // may be nil
}

// ClientHandshake implements credentials.TransportCredentials.
func (t *reloadingTLS) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return credentials.NewTLS(t.current()).ClientHandshake(ctx, authority, raw)
}

func (t *reloadingTLS) current() *tls.Config {
	config := t.base.Clone()
	if t.roots != nil {
		config.RootCAs = t.roots.Current().Pool
	}
	return config
}

// Clone implements credentials.TransportCredentials.
func (t *reloadingTLS) Clone() credentials.TransportCredentials { return t }

// reloadTLS polls the TLSFiles for changes until ctx ends. Invalid files are ignored, because they may be partially written.
func (c *Conn) reloadTLS(ctx context.Context) {
	t, ok := c.creds.(*reloadingTLS)
	for ok && sleep.For(ctx, certs.ReloadInterval) == nil {
		if t.roots != nil {
			_, _ = t.roots.Reload()
		}

		if t.pair != nil {
			if changed, _ := t.pair.Reload(); changed {
				c.reconnect()
			}
		}
	}
}

// reconnect makes later calls use new connections, because a connection keeps the certificate from its handshake. Calls in
// progress can finish on the old connections.
func (c *Conn) reconnect() {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return
	}

	for addr := range c.conns {
		c.retireLocked(addr)
	}
}

// ErrHandshake means that the TLS settings of client and node do not match.
var ErrHandshake = errors.New("TLS handshake failed")

// handshakeAdvice maps substrings of handshake errors to advice; the first match wins. gRPC exposes only the text of these errors.
var handshakeAdvice = []struct{ substring, advice string }{
	{"x509: certificate signed by unknown authority", "the node's certificate is from a CA that this client does not trust: pass the cluster's ca.crt as --tls-ca or TLSFiles.CA"},
	{"x509: certificate is valid for", wrongHost},
	{"x509: certificate is not valid for any names", wrongHost},
	{"x509: cannot validate certificate for", wrongHost},
	{"x509: certificate has expired", "renew the node's certificate, or correct this machine's clock"},
	{"x509: ", "the node's certificate is not accepted"},
	{"tls: first record does not look like", "the node does not use TLS on this port: start it with --tls-dir, or connect without TLS"},
	{"initial http2 frame from server is not a settings frame: *http2.GoAwayFrame", "the node uses TLS: pass its CA as --tls-ca or TLSFiles.CA"},
	{"remote error: tls: no application protocol", "this is not the node's gRPC port"},
	{"remote error: tls: unknown certificate authority", "the client certificate is from a CA that the node does not trust"},
	{"remote error: tls: expired certificate", "renew the client certificate"},
	{"remote error: tls: bad certificate", "the node does not accept the client certificate"},
}

const wrongHost = "the node's certificate is for another host: connect to a name that it has, or issue one for this host"

// withAdvice adds troubleshooting advice to a connection error. It returns other errors unchanged.
func (c *Conn) withAdvice(err error) error {
	if status.Code(err) != codes.Unavailable {
		return err
	}

	text := status.Convert(err).Message()
	if !strings.HasPrefix(text, "connection error") && !strings.HasPrefix(text, "write ") {
		return err
	}

	for _, h := range handshakeAdvice {
		if i := strings.Index(text, h.substring); i >= 0 {
			return fmt.Errorf("%w: %s (%s)", ErrHandshake, h.advice, strings.TrimSuffix(text[i:], `"`))
		}
	}

	if c.plaintext() && !strings.Contains(text, "while dialing") {
		return fmt.Errorf("the node closed the connection; if it uses TLS, pass its CA as --tls-ca or TLSFiles.CA (%w)", err)
	}
	return err
}

func (c *Conn) plaintext() bool { return c.creds.Info().SecurityProtocol == "insecure" }
