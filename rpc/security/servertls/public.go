package servertls

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/crypto/acme"
	"golang.org/x/crypto/acme/autocert"
	"golang.org/x/sync/semaphore"

	"github.com/holdfastdb/holdfast/internal/certs"
)

// publicPair is a certificate of a public listener.
type publicPair struct {
	paths Pair
	*certs.Files[certs.Pair]
}

// Public returns the TLS configuration for a public listener. It selects a certificate by SNI from those of all public listeners.
// own lists this listener's entries in Config.Public. For an unknown server name, the listener serves the first of them. If own is
// empty, it serves the node's certificate, or fails the handshake if it uses ACME.
func (c *Certificates) Public(own []Pair, usesACME bool) *tls.Config {
	var preferred []publicPair
	for _, paths := range own {
		i := slices.IndexFunc(c.public, func(pair publicPair) bool { return pair.paths == paths })
		preferred = append(preferred, c.public[i])
	}
	candidates := slices.Concat(preferred, c.public) // the first match wins, so duplicates are harmless

	config := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}}
	if c.acme != nil {
		config.NextProtos = append(config.NextProtos, acme.ALPNProto)
	}
	config.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		if name := strings.ToLower(hello.ServerName); c.acme != nil && c.acme.waiting[name] != nil {
			return c.acme.get(name, hello)
		}
		for _, pair := range candidates {
			if cert := &pair.Current().Certificate; hello.SupportsCertificate(cert) == nil {
				return cert, nil
			}
		}

		switch {
		case len(preferred) > 0:
			return &preferred[0].Current().Certificate, nil
		case usesACME || c.node == nil:
			return nil, errors.New("no certificate for this name")
		}
		return &c.node.Current().Certificate, nil
	}
	return config
}

// ACME configures certificates from a CA such as Let's Encrypt. The node responds to TLS-ALPN-01 challenges.
type ACME struct {
	Domains []string
	Email   string
	// Directory is the URL of the CA. The default is Let's Encrypt.
	Directory string
	// Cache is the directory for the account key, certificates and challenges.
	Cache string
}

// maxWaitingHandshakes limits the handshakes that wait for the certificate of a domain, because their autocert calls cannot be cancelled.
const maxWaitingHandshakes = 256

// acmeSource obtains and renews certificates through ACME.
type acmeSource struct {
	manager     *autocert.Manager
	waiting     map[string]*semaphore.Weighted // by domain
	expiry      *prometheus.GaugeVec
	log         *slog.Logger
	lastWarning atomic.Int64 // Unix time in minutes of the last logged error, to log at most one per minute
}

func newACME(cfg ACME, expiry *prometheus.GaugeVec, log *slog.Logger) *acmeSource {
	a := &acmeSource{expiry: expiry, log: log, waiting: make(map[string]*semaphore.Weighted), manager: &autocert.Manager{
		Prompt: autocert.AcceptTOS, HostPolicy: autocert.HostWhitelist(cfg.Domains...), Email: cfg.Email,
		Cache: autocert.DirCache(cfg.Cache), Client: &acme.Client{DirectoryURL: cfg.Directory},
	}}

	for _, domain := range cfg.Domains {
		a.waiting[strings.ToLower(domain)] = semaphore.NewWeighted(maxWaitingHandshakes)
	}
	return a
}

func (a *acmeSource) get(domain string, hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	if slices.Equal(hello.SupportedProtos, []string{acme.ALPNProto}) { // the challenge of the CA
		return a.manager.GetCertificate(hello)
	}
	if !a.waiting[domain].TryAcquire(1) {
		return nil, errors.New("the certificate has not been issued yet")
	}

	type result struct {
		cert *tls.Certificate
		err  error
	}

	done := make(chan result, 1)
	go func() { // may outlive a timed-out handshake by up to five minutes, autocert's timeout for a certificate order
		defer a.waiting[domain].Release(1)
		cert, err := a.obtain(domain)
		done <- result{cert, err}
	}()

	select {
	case r := <-done:
		return r.cert, r.err
	case <-hello.Context().Done():
		return nil, hello.Context().Err()
	}
}

// obtain gets the certificate for a domain. It always requests ECDSA, because autocert would order an RSA certificate for clients
// that offer no TLS 1.2 cipher suites.
func (a *acmeSource) obtain(domain string) (*tls.Certificate, error) {
	cert, err := a.manager.GetCertificate(&tls.ClientHelloInfo{ServerName: domain, CipherSuites: []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256}})
	if err == nil {
		a.expiry.WithLabelValues("acme:" + domain).Set(float64(cert.Leaf.NotAfter.Unix()))
	} else if minute := time.Now().Unix() / 60; a.lastWarning.Swap(minute) != minute {
		a.log.Error("cannot get a certificate by ACME", "domain", domain, "error", err)
	}
	return cert, err
}
