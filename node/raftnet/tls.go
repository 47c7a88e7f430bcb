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

// All traffic between nodes uses mutual TLS 1.3. Each node has a permanent Ed25519 key, and Config.KeyOf pins node ids to
// keys, so no certificate authority is needed. The self-signed certificates only carry the keys.

// EncodePublicKey encodes a public key as the catalog and gossip store it: in unpadded, URL-safe base64.
func EncodePublicKey(key ed25519.PublicKey) string { return base64.RawURLEncoding.EncodeToString(key) }

// selfSignedCert returns a self-signed certificate for a node's key.
func selfSignedCert(key ed25519.PrivateKey) (*tls.Certificate, error) {
	if len(key) != ed25519.PrivateKeySize {
		return nil, errors.New("raftnet: the node has no key")
	}

	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: time.Unix(0, 0), NotAfter: time.Date(9999, 12, 31, 0, 0, 0, 0, time.UTC), // never checked
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("raftnet: create a certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}

// peerKey returns the public key that the remote end presented in the handshake, or "" if it is not an Ed25519 key.
func peerKey(s tls.ConnectionState) string {
	if len(s.PeerCertificates) == 0 {
		return ""
	}

	key, ok := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	if !ok {
		return ""
	}
	return EncodePublicKey(key)
}

func (n *Net) tlsConfig() *tls.Config {
	return &tls.Config{
		MinVersion:                  tls.VersionTLS13,
		SessionTicketsDisabled:      true, // a session ticket would stay valid after its node was removed
		DynamicRecordSizingDisabled: true, // small TLS records only help browsers
		GetCertificate:              func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return n.certificate() },
		GetClientCertificate:        func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return n.certificate() },
	}
}

// dialCreds returns client credentials that accept only the key of the given node.
func (n *Net) dialCreds(nodeID string) credentials.TransportCredentials {
	c := n.tlsConfig()
	c.InsecureSkipVerify = true // VerifyConnection checks the pinned key instead of a host name and chain

	c.VerifyConnection = func(s tls.ConnectionState) error {
		switch want, _ := n.cfg.KeyOf(nodeID); {
		case want == "":
			return fmt.Errorf("the key of node %s is unknown", nodeID)
		case want != peerKey(s):
			return fmt.Errorf("the server at this address is not node %s", nodeID)
		}
		return nil
	}
	return credentials.NewTLS(c)
}

// serverCreds accepts any client key and applies the limits of accepted.go. Net.authenticate later checks the key against
// the node id in the headers of each call or stream.
type serverCreds struct {
	credentials.TransportCredentials
	net *Net
}

func (n *Net) serverCreds() grpc.ServerOption {
	c := n.tlsConfig()
	c.ClientAuth = tls.RequireAnyClientCert
	return grpc.Creds(serverCreds{credentials.NewTLS(c), n})
}

// ServerHandshake implements credentials.TransportCredentials.
func (c serverCreds) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c.net.handshakes.add(raw)
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	c.net.handshakes.remove(raw)
	if err != nil {
		return nil, nil, err
	}

	tlsInfo, ok := info.(credentials.TLSInfo)
	if !ok {
		return nil, nil, fmt.Errorf("raftnet: unexpected handshake of type %s", info.AuthType())
	}

	accepted := newAcceptedConn(conn, raw, &c.net.unauthConns)
	return accepted, peerIdentity{tlsInfo, peerKey(tlsInfo.State), accepted}, nil
}

// peerIdentity is the credentials.AuthInfo of an incoming connection.
type peerIdentity struct {
	credentials.TLSInfo
	key  string
	conn *acceptedConn
}
