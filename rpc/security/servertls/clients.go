package servertls

import (
	"crypto/x509"
	"maps"
	"time"

	"github.com/holdfastdb/holdfast/internal/certs"
)

// client tracks the client certificate of an open connection. TLS verifies the certificate only during the handshake, but the
// connection must be closed when the certificate expires or its CA is removed.
type client struct {
	chain         []*x509.Certificate
	stillAdmitted func() bool // from Port.Admit
	// roots is the CA bundle that the chain was last verified against. That verification is valid until the time in expiry.
	roots  *certs.Bundle
	expiry time.Time
}

func (c *Certificates) watch(conn *conn, cl *client) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients[conn] = cl
}

func (c *Certificates) forget(conn *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.clients, conn)
}

func (c *Certificates) checkClients() {
	c.mu.Lock()
	clients := maps.Clone(c.clients)
	c.mu.Unlock()

	for conn, client := range clients {
		if !client.valid(c.clientCA.Current()) {
			_ = conn.Close()
		}
	}
}

func (c *client) valid(roots *certs.Bundle) bool {
	if c.stillAdmitted != nil && !c.stillAdmitted() {
		return false
	}
	if roots == c.roots && time.Now().Before(c.expiry) {
		return true
	}

	chains, err := c.chain[0].Verify(x509.VerifyOptions{
		Roots: roots.Pool, Intermediates: certs.Pool(c.chain[1:]), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
	if err == nil {
		c.roots, c.expiry = roots, certs.Expiry(chains[0])
	}
	return err == nil
}
