package raftnet

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"math/big"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// All traffic between nodes uses TLS 1.3, and both sides prove that they own their node's key, which never changes.
// Config.KeyOf maps nodes to keys, so no certificate authority is needed. Certificates only transport the keys.

// KeyText returns a public key in the form that the catalog and gossip use.
func KeyText(key ed25519.PublicKey) string { return base64.RawURLEncoding.EncodeToString(key) }

// certify returns a certificate with a node's key.
func certify(key ed25519.PrivateKey) (*tls.Certificate, error) {
	if len(key) != ed25519.PrivateKeySize {
		return nil, errors.New("raftnet: the node has no key")
	}

	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: time.Unix(0, 0), NotAfter: time.Date(9999, 12, 31, 0, 0, 0, 0, time.UTC), // never checked
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("raftnet: make a certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}

// peerKey returns the key of the other side of a connection, which it has proved to own. It returns "" if the key
// cannot belong to a node.
func peerKey(s tls.ConnectionState) string {
	if len(s.PeerCertificates) == 0 {
		return ""
	}

	key, ok := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	if !ok {
		return ""
	}
	return KeyText(key)
}

func (n *Net) tlsConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, SessionTicketsDisabled: true, // connections are long-lived, and tickets would remain valid after a node was removed
		DynamicRecordSizingDisabled: true, // small records only help browsers
		GetCertificate:              func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return n.certificate() },
		GetClientCertificate:        func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return n.certificate() },
	}
}

// dialCreds returns credentials that accept only the given node as the other side.
func (n *Net) dialCreds(nodeID string) credentials.TransportCredentials {
	c := n.tlsConfig()
	c.InsecureSkipVerify = true // VerifyConnection checks the key instead of names and authorities

	c.VerifyConnection = func(s tls.ConnectionState) error {
		switch want, _ := n.cfg.KeyOf(nodeID); {
		case want == "":
			return fmt.Errorf("the key of node %s is unknown", nodeID)
		case want != peerKey(s):
			return fmt.Errorf("another node than %s answers at this address", nodeID)
		}
		return nil
	}
	return credentials.NewTLS(c)
}

// serverCreds accepts any key. Each request checks to which node it belongs.
type serverCreds struct {
	credentials.TransportCredentials
	n *Net
}

func (n *Net) serverCreds() grpc.ServerOption {
	c := n.tlsConfig()
	c.ClientAuth = tls.RequireAnyClientCert
	return grpc.Creds(serverCreds{credentials.NewTLS(c), n})
}

// ServerHandshake implements credentials.TransportCredentials.
func (c serverCreds) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c.n.handshakes.add(raw)
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	c.n.handshakes.remove(raw)
	if err != nil {
		return nil, nil, err
	}

	tlsInfo, ok := info.(credentials.TLSInfo)
	if !ok {
		return nil, nil, fmt.Errorf("raftnet: unexpected handshake of type %s", info.AuthType())
	}

	accepted := newAcceptedConn(conn, raw, &c.n.strangers)
	return accepted, peerIdentity{tlsInfo, peerKey(tlsInfo.State), accepted}, nil
}

// peerIdentity identifies the other side of a connection.
type peerIdentity struct {
	credentials.TLSInfo
	key  string
	conn *acceptedConn
}
