package servertls

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/certs"
	"github.com/holdfastdb/holdfast/internal/certs/authority"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
)

const year = 365 * 24 * time.Hour

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// testServer is an echo server with certificates in a directory.
type testServer struct {
	t     *testing.T
	dir   string
	ca    *authority.Authority
	roots *x509.CertPool
	cfg   Config
	certs *Certificates
	lis   *memnet.Listener
}

func newTestServer(t *testing.T) *testServer {
	s := &testServer{t: t, dir: t.TempDir(), ca: must(authority.New(year)), roots: x509.NewCertPool(), lis: memnet.Listen(1 << 16)}
	s.roots.AppendCertsFromPEM(s.ca.Cert)
	s.cfg = Config{Node: s.writePair("node", s.issue("first", "node")), ClientCA: s.write("ca.crt", s.ca.Cert)}
	return s
}

func (s *testServer) issue(name, host string) authority.Issued {
	return must(s.ca.Node(name, []string{host}, year))
}

func (s *testServer) write(name string, text ...[]byte) string {
	path := filepath.Join(s.dir, name)
	must(0, os.MkdirAll(filepath.Dir(path), 0o700))
	return must(path, os.WriteFile(path, slices.Concat(text...), 0o600))
}

func (s *testServer) writePair(name string, c authority.Issued) Pair {
	return Pair{s.write(name+".crt", c.Cert), s.write(name+".key", c.Key)}
}

func (s *testServer) start(port Port) {
	s.certs = must(Load(s.cfg, slog.New(slog.NewTextHandler(must(os.Create(s.write("log"))), nil))))
	if port.Config, port.Failed = s.certs.Private(tls.VerifyClientCertIfGiven), func() {}; len(s.cfg.Public)+len(s.cfg.ACME.Domains) > 0 {
		port.Config = s.certs.Public(s.cfg.Public, len(s.cfg.ACME.Domains) > 0)
	}

	l := s.certs.Listen(s.lis, port)
	s.t.Cleanup(func() { _ = l.Close() })

	go s.certs.Run(s.t.Context())
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); _ = c.Close() }()
		}
	}()
}

func (s *testServer) countLogged(text string) int {
	return bytes.Count(must(os.ReadFile(filepath.Join(s.dir, "log"))), []byte(text))
}

func (s *testServer) dial() net.Conn {
	c := must(s.lis.DialContext(s.t.Context()))
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

// servedCertName returns the common name of the verified certificate for a host, or the error.
func (s *testServer) servedCertName(host string) string {
	c := tls.Client(s.dial(), &tls.Config{RootCAs: s.roots, ServerName: host})
	if err := c.Handshake(); err != nil {
		return err.Error()
	}
	return c.ConnectionState().PeerCertificates[0].Subject.CommonName
}

// expectCert waits for a reload and checks the common name of the certificate that the server presents.
func (s *testServer) expectCert(when, want string) {
	s.t.Helper()
	time.Sleep(3 * certs.ReloadInterval)
	synctest.Wait() // let the reload that is due now finish before the test changes the files again
	if got := s.servedCertName("node"); got != want {
		s.t.Errorf("%s: got certificate %q, want %q", when, got, want)
	}
}

// echoes reports whether the server echoes a byte on c, which shows that it accepted the connection and has kept it open.
func echoes(c net.Conn) bool {
	_, _ = c.Write([]byte("x"))
	b := []byte{0}
	_, _ = c.Read(b)
	return b[0] == 'x'
}

func TestOnlyCompleteAndValidPairsAreUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestServer(t)
		s.start(Port{})
		next := s.issue("second", "node")
		s.write("node.crt", next.Cert)
		s.expectCert("with the old key", "first")
		must(0, os.Remove(s.cfg.Node.Key))
		s.expectCert("without a key", "first")
		s.write("node.key", next.Key)
		s.write("node.crt", next.Cert, s.ca.Cert[:100])
		s.expectCert("with half a chain", "first")
		s.writePair("node", must(s.ca.Node("expired", []string{"node"}, -time.Minute)))
		s.expectCert("expired", "first")
		s.writePair("node", must(s.ca.Client(pkix.Name{CommonName: "client"}, year)))
		s.expectCert("with a client certificate", "first")
		s.writePair("node", next)

		s.expectCert("complete", "second")
		if got := s.countLogged("cannot reload"); got != 1 {
			t.Errorf("got %d errors in the log, want 1", got)
		}
	})
}

// rsaChain returns an RSA certificate with its intermediate and a key in PKCS #1, as cert-manager writes them.
func rsaChain(roots *x509.CertPool) (c authority.Issued) {
	leafKey := must(rsa.GenerateKey(rand.Reader, 2048))
	var parent *x509.Certificate
	var signer crypto.Signer
	for _, name := range []string{"root", "intermediate", "rsa"} {
		var key crypto.Signer = must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
		next := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: time.Now(), NotAfter: time.Now().Add(year), IsCA: true, BasicConstraintsValid: true}

		switch name {
		case "root":
			parent = next
			signer = key
		case "rsa":
			key = leafKey
			next.IsCA = false
			next.DNSNames = []string{"node"}
		}

		parent = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, next, parent, key.Public(), signer))))
		signer = key
		if name == "root" {
			roots.AddCert(parent)
		} else {
			c.Cert = append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: parent.Raw}), c.Cert...)
		}
	}

	c.Key = pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(leafKey)})
	return c
}

func TestKubernetesSecretIsReloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestServer(t)
		link := func(target, name string) string {
			temp := filepath.Join(s.dir, "temp")
			path := filepath.Join(s.dir, name)
			must(0, os.Symlink(target, temp))
			return must(path, os.Rename(temp, path))
		}

		s.writePair("..1/tls", s.issue("first", "node"))
		s.writePair("..2/tls", rsaChain(s.roots))
		link("..1", "..data")
		s.cfg.Node = Pair{link("..data/tls.crt", "tls.crt"), link("..data/tls.key", "tls.key")}
		s.start(Port{})
		s.expectCert("before the swap", "first")
		link("..2", "..data")
		s.expectCert("after the swap", "rsa")
	})
}

func TestConnectionClosesWhenClientCertificateBecomesInvalid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestServer(t)
		other := must(authority.New(year))
		s.start(Port{})

		client := func(ca *authority.Authority, lifetime time.Duration) func() net.Conn {
			c := must(ca.Client(pkix.Name{CommonName: "ann"}, lifetime))
			config := &tls.Config{
				RootCAs: s.roots, ServerName: "node", ClientSessionCache: tls.NewLRUClientSessionCache(1),
				GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
					return new(must(tls.X509KeyPair(c.Cert, c.Key))), nil
				},
			}
			return func() net.Conn { return tls.Client(s.dial(), config) }
		}
		if echoes(client(other, year)()) {
			t.Error("a certificate of an unknown CA was accepted")
		}

		s.write("ca.crt", s.ca.Cert, other.Cert)
		resume := client(s.ca, year)
		time.Sleep(3500 * time.Millisecond)

		short := client(other, time.Minute)()
		old := resume()
		current := client(other, year)()
		check := func(when string, want ...bool) {
			if got := []bool{echoes(short), echoes(old), echoes(resume()), echoes(current)}; !slices.Equal(got, want) {
				t.Errorf("%s: got short-lived, old CA, resumed, new CA %v, want %v", when, got, want)
			}
		}

		check("with both CAs", true, true, true, true)
		s.write("ca.crt", other.Cert) // one reload sees a partly written bundle
		time.Sleep(certs.ReloadInterval)
		s.write("ca.crt", other.Cert, s.ca.Cert)
		time.Sleep(62 * time.Second)
		check("after a minute", false, true, true, true)
		s.write("ca.crt", other.Cert)
		time.Sleep(3 * time.Second)
		check("without the old CA", false, false, false, true)
	})
}

func TestPublicListenerSelectsCertificateBySNI(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestServer(t)
		s.cfg.Public = []Pair{s.writePair("a", s.issue("a", "a.example")), s.writePair("b", s.issue("b", "*.b.example"))}
		cached := s.issue("acme", "c.example")
		s.cfg.ACME = ACME{Domains: []string{"c.example"}, Cache: filepath.Dir(s.write("acme/c.example", cached.Key, cached.Cert)), Directory: "unused:"}
		s.start(Port{})

		for host, want := range map[string]string{"a.example": "a", "go.b.example": "b", "c.example": "acme"} {
			if got := s.servedCertName(host); got != want {
				t.Errorf("%s: got certificate %q, want %q", host, got, want)
			}
		}

		if got := s.servedCertName("node"); !strings.Contains(got, "valid for a.example") {
			t.Errorf("another name: got %q, want the first public certificate", got)
		}
	})
}

func TestListenerEnforcesTLSVersionAndHandshakeTimeout(t *testing.T) {
	for _, optional := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newTestServer(t)
			s.start(Port{Optional: optional})
			slow := s.dial()
			began := time.Now()

			_, _ = slow.Write([]byte{handshakeRecord})
			if got := echoes(s.dial()); got != optional {
				t.Errorf("optional TLS = %v: plaintext client accepted = %v", optional, got)
			}

			for version, want := range map[uint16]bool{tls.VersionTLS12: false, tls.VersionTLS13: true} {
				if got := echoes(tls.Client(s.dial(), &tls.Config{RootCAs: s.roots, ServerName: "node", MaxVersion: version})); got != want {
					t.Errorf("%s: got accepted %v, want %v", tls.VersionName(version), got, want)
				}
			}

			if _, _ = io.Copy(io.Discard, slow); time.Since(began) != handshakeTimeout {
				t.Errorf("a slow handshake ended after %v, want %v", time.Since(began), handshakeTimeout)
			}
		})
	}
}

func TestExpiryWarningIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestServer(t)
		c := must(s.ca.Node("first", []string{"node"}, certs.ExpiryWarning+15*time.Second))
		s.writePair("node", c)
		s.start(Port{})

		for _, want := range []int{0, 1, 1} {
			time.Sleep(10 * time.Second)
			if got := s.countLogged("expires soon"); got != want || !s.certs.Expiry().Equal(c.Expiry) {
				t.Errorf("got %d warnings and expiry %v, want %d and %v", got, s.certs.Expiry(), want, c.Expiry)
			}
		}
	})
}
