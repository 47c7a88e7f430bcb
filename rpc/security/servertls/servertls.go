// Package servertls terminates TLS 1.3 on a node's client ports, and reloads certificates without a restart.
package servertls

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/internal/certs"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Pair holds the paths of the PEM files for a certificate and its key.
type Pair struct{ Cert, Key string }

// Config locates a node's certificates. A zero field means that the node has no certificate of that kind.
type Config struct {
	// Node is the certificate for the API ports.
	Node Pair
	// ClientCA is the path of the CA bundle that client certificates are verified against.
	ClientCA string
	// Public and ACME specify the certificates of all public listeners.
	Public []Pair
	ACME   ACME
}

// Certificates holds the certificates of a node.
type Certificates struct {
	log      *slog.Logger
	node     *certs.Files[certs.Pair]   // may be nil
	clientCA *certs.Files[certs.Bundle] // may be nil
	public   []publicPair
	acme     *acmeSource // may be nil
	files    []*file

	expiry, failing *prometheus.GaugeVec

	mu      sync.Mutex
	clients map[*conn]*client // the open connections with a client certificate
}

// file is a key pair or a CA bundle that Run reloads.
type file struct {
	path        string
	reload      func() (bool, error)
	expiry      func() time.Time
	failures    int       // consecutive failed reloads
	lastWarning time.Time // time of the last expiry warning
}

// Load reads the certificate, key and CA files listed in cfg.
func Load(cfg Config, log *slog.Logger) (_ *Certificates, err error) {
	c := &Certificates{
		log: log, clients: make(map[*conn]*client),
		expiry: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "holdfast_certificate_expiry_timestamp_seconds", Help: "When the first certificate of a file expires.",
		}, []string{"file"}),
		failing: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "holdfast_certificate_reload_failing", Help: "1 while a file is invalid and its previous contents stay in use.",
		}, []string{"file"}),
	}

	if cfg.Node != (Pair{}) {
		if c.node, err = c.loadPair(cfg.Node); err != nil {
			return nil, fmt.Errorf("read the node's certificate: %w", err)
		}
	}

	if cfg.ClientCA != "" {
		if c.clientCA, err = certs.LoadBundle(cfg.ClientCA); err != nil {
			return nil, fmt.Errorf("read the CA of client certificates: %w", err)
		}
		c.add(&file{path: cfg.ClientCA, reload: c.clientCA.Reload, expiry: func() time.Time { return c.clientCA.Current().Expiry }})
	}

	for i, p := range cfg.Public {
		if slices.Index(cfg.Public, p) < i { // already loaded for another listener
			continue
		}

		pair, err := c.loadPair(p)
		if err != nil {
			return nil, fmt.Errorf("read a certificate of the public listener: %w", err)
		}
		c.public = append(c.public, publicPair{paths: p, Files: pair})
	}

	if len(cfg.ACME.Domains) > 0 {
		c.acme = newACME(cfg.ACME, c.expiry, log)
	}
	return c, nil
}

func (c *Certificates) loadPair(p Pair) (*certs.Files[certs.Pair], error) {
	pair, err := certs.LoadPair(p.Cert, p.Key, x509.ExtKeyUsageServerAuth)
	if err == nil {
		c.add(&file{path: p.Cert, reload: pair.Reload, expiry: func() time.Time { return pair.Current().Expiry }})
	}
	return pair, err
}

func (c *Certificates) add(f *file) {
	c.files = append(c.files, f)
	c.report(f)
}

// Leaf returns the node's current certificate, or nil if it has none.
func (c *Certificates) Leaf() *x509.Certificate {
	if c.node == nil {
		return nil
	}
	return c.node.Current().Leaf
}

// Expiry returns the earliest expiry time of any loaded certificate, or the zero time if there are no files.
func (c *Certificates) Expiry() time.Time {
	if len(c.files) == 0 {
		return time.Time{}
	}
	return slices.MinFunc(c.files, func(a, b *file) int { return a.expiry().Compare(b.expiry()) }).expiry()
}

// NodeExpired reports whether the node's certificate, or any certificate in its chain, has expired. It is false if the node has
// none.
func (c *Certificates) NodeExpired() bool {
	return c.node != nil && time.Now().After(c.node.Current().Expiry)
}

// Metrics returns the metrics of the certificates.
func (c *Certificates) Metrics() []prometheus.Collector {
	return []prometheus.Collector{c.expiry, c.failing}
}

// Run reloads the files and closes connections whose client certificate is no longer valid, until ctx is done.
func (c *Certificates) Run(ctx context.Context) {
	for len(c.files) > 0 && sleep.For(ctx, certs.ReloadInterval) == nil {
		for _, f := range c.files {
			c.reload(f)
			c.report(f)
		}
		c.checkClients()
	}
}

// maxReloadFailures is the number of consecutive failed reloads after which an error is logged. A few failures are normal while a
// certificate and its key are being replaced.
const maxReloadFailures = 5

func (c *Certificates) reload(f *file) {
	changed, err := f.reload()
	if err != nil {
		if f.failures++; f.failures == maxReloadFailures {
			c.log.Error("cannot reload a certificate: the previous one stays in use", "file", f.path, "error", err)
		}
		return
	}

	f.failures = 0
	if changed {
		c.log.Info("reloaded a certificate", "file", f.path, "expires", f.expiry())
	}
}

// report updates a file's metrics, and logs once a day while its certificate is expired or about to expire.
func (c *Certificates) report(f *file) {
	expiry := f.expiry()
	c.expiry.WithLabelValues(f.path).Set(float64(expiry.Unix()))
	c.failing.WithLabelValues(f.path).Set(float64(min(f.failures/maxReloadFailures, 1)))

	switch remaining, warningDue := time.Until(expiry), time.Since(f.lastWarning) >= 24*time.Hour; {
	case remaining < 0 && (warningDue || !f.lastWarning.After(expiry)):
		c.log.Error("a certificate has expired: replace the file", "file", f.path, "expired", expiry)
	case remaining < certs.ExpiryWarning && warningDue:
		c.log.Warn("a certificate expires soon: replace the file", "file", f.path, "expires", expiry)
	default:
		return
	}

	f.lastWarning = time.Now()
}

// Private returns the TLS configuration for a listener that uses the node's certificate. It requests a client certificate only if
// a ClientCA is configured or auth requires one.
func (c *Certificates) Private(auth tls.ClientAuthType, protocols ...string) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		config := &tls.Config{
			MinVersion: tls.VersionTLS13, NextProtos: protocols, Certificates: []tls.Certificate{c.node.Current().Certificate},
			ClientAuth: auth, ClientCAs: x509.NewCertPool(), // nil would trust the CAs of the system
		}

		if c.clientCA != nil {
			config.ClientCAs = c.clientCA.Current().Pool
		} else if auth == tls.VerifyClientCertIfGiven {
			config.ClientAuth = tls.NoClientCert
		}
		return config, nil
	}}
}
