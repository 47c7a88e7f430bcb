// Package authority is a small certificate authority for nodes and clients. Keys are ECDSA P-256, which all clients
// with TLS 1.3 support.
package authority

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"time"
)

// clockSkew is how far NotBefore is backdated, to tolerate clock skew.
const clockSkew = time.Hour

// Issued is a certificate and its private key, both in PEM format.
type Issued struct {
	Cert, Key []byte
	Expiry    time.Time
}

// Authority issues certificates. An issued certificate never outlives the authority's own.
type Authority struct {
	Issued
	pair tls.Certificate
}

// New creates an authority.
func New(lifetime time.Duration) (*Authority, error) {
	own, err := issue(&x509.Certificate{
		// Nodes accept the permissions in a client certificate only if its issuer has this organization. The common name is randomized
		// because some clients look up the CAs of a bundle by name.
		Subject: pkix.Name{Organization: []string{"Holdfast"}, CommonName: "Holdfast CA " + rand.Text()[:8]},
		IsCA:    true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
	}, lifetime, nil)
	if err != nil {
		return nil, err
	}
	return Parse(own.Cert, own.Key)
}

// Parse returns the authority of the first certificate in cert.
func Parse(cert, key []byte) (*Authority, error) {
	pair, err := tls.X509KeyPair(cert, key)
	switch {
	case err != nil:
		return nil, err
	case !pair.Leaf.IsCA:
		return nil, errors.New("the certificate does not belong to a CA")
	case time.Now().After(pair.Leaf.NotAfter):
		return nil, fmt.Errorf("the CA expired on %s", pair.Leaf.NotAfter.Format(time.DateOnly))
	}

	cert = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: pair.Leaf.Raw})
	return &Authority{Issued{cert, key, pair.Leaf.NotAfter}, pair}, nil
}

// Node issues a server certificate for host names and IP addresses. It is not valid as a client certificate.
func (a *Authority) Node(name string, hosts []string, lifetime time.Duration) (Issued, error) {
	c := leaf(pkix.Name{CommonName: name}, x509.ExtKeyUsageServerAuth)
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, host)
		}
	}
	return issue(c, lifetime, &a.pair)
}

// Client issues a client certificate. It is not valid as a server certificate.
func (a *Authority) Client(subject pkix.Name, lifetime time.Duration) (Issued, error) {
	return issue(leaf(subject, x509.ExtKeyUsageClientAuth), lifetime, &a.pair)
}

func leaf(subject pkix.Name, usage x509.ExtKeyUsage) *x509.Certificate {
	return &x509.Certificate{Subject: subject, KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{usage}}
}

// issue generates a key pair for c and signs c with issuer. If issuer is nil, c is self-signed.
func issue(c *x509.Certificate, lifetime time.Duration, issuer *tls.Certificate) (Issued, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Issued{}, err
	}

	now := time.Now().UTC().Truncate(time.Second)
	c.NotBefore, c.NotAfter, c.BasicConstraintsValid = now.Add(-clockSkew), now.Add(lifetime), true
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: c, PrivateKey: key}
	}
	if c.NotAfter.After(issuer.Leaf.NotAfter) {
		c.NotAfter = issuer.Leaf.NotAfter
	}

	der, err := x509.CreateCertificate(rand.Reader, c, issuer.Leaf, key.Public(), issuer.PrivateKey)
	if err != nil {
		return Issued{}, err
	}

	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return Issued{}, err
	}

	return Issued{
		Cert:   pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
		Key:    pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}),
		Expiry: c.NotAfter,
	}, nil
}
