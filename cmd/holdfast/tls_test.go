package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/certs"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// tlsCluster is a cluster with certificates from holdfast cert. In the command lines passed to its methods, DIR
// stands for the certificate directory.
type tlsCluster struct {
	t     *testing.T
	dir   string
	nodes []map[string]string // for each node, its addresses keyed by listener name
}

func newTLSCluster(t *testing.T) *tlsCluster {
	c := &tlsCluster{t: t, dir: t.TempDir()}
	c.runCert("init", "client admin --grant admin")
	return c
}

func (c *tlsCluster) args(line string) []string {
	return strings.Fields(strings.ReplaceAll(line, "DIR", c.dir))
}

func (c *tlsCluster) runCert(lines ...string) {
	for _, line := range lines {
		shell.Must(c.t, c.args("cert --dir DIR "+line)...)
	}
}

func (c *tlsCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *tlsCluster) writeFile(name, text string) {
	c.must(os.WriteFile(filepath.Join(c.dir, name), []byte(text), 0o600))
}

func (c *tlsCluster) start(flags string) {
	stdout, stderr, stop := shell.Start(c.t, c.args(fmt.Sprintf("start --name n%d --tls-dir DIR/nodes/n%[1]d --data DIR/data%[1]d --auth --shards 1 --heartbeat 500ms "+
		"--grpc 127.0.0.1:0 --http 127.0.0.1:0 --peer 127.0.0.1:0 --gossip 127.0.0.1:0 %s", len(c.nodes)+1, flags))...)
	c.t.Cleanup(func() { stop() })

	var text string
	for !strings.Contains(text, "msg=started") && stderr.Scan() {
		text += stderr.Text() + "\n"
	}

	go discard(stderr)
	if !stdout.Scan() {
		c.t.Fatalf("the node did not start: %s", text)
	}

	addrs := make(map[string]string)
	for _, m := range regexp.MustCompile(`(\w+)=\S+:(\d+)\b`).FindAllStringSubmatch(text+stdout.Text(), -1) {
		addrs[m[1]] = "127.0.0.1:" + m[2]
	}

	go discard(stdout)
	c.nodes = append(c.nodes, addrs)
}

func (c *tlsCluster) runAsAdmin(line string) string {
	c.t.Helper()
	out, errs, code := shell.RunAt(c.t.Context(), c.nodes[0]["grpc"],
		c.args(line+" --tls-ca DIR/ca.crt --tls-cert DIR/clients/admin/client.crt --tls-key DIR/clients/admin/client.key")...)
	if code != cli.ExitOK {
		c.t.Fatalf("%s: exit code %d\n%s%s", line, code, out, errs)
	}
	return out
}

func (c *tlsCluster) files(name string) client.TLSFiles {
	dir := filepath.Join(c.dir, "clients", name)
	return client.TLSFiles{CA: filepath.Join(dir, "ca.crt"), Cert: filepath.Join(dir, "client.crt"), Key: filepath.Join(dir, "client.key")}
}

// config returns a TLS configuration with the current certificate of the given client. If name is empty, the configuration has no
// client certificate.
func (c *tlsCluster) config(name string) *tls.Config {
	roots, err := certs.LoadBundle(filepath.Join(c.dir, "ca.crt"))
	c.must(err)

	config := &tls.Config{RootCAs: roots.Current().Pool}
	if name != "" {
		pair, err := certs.LoadPair(c.files(name).Cert, c.files(name).Key, x509.ExtKeyUsageClientAuth)
		c.must(err)
		config.Certificates = []tls.Certificate{pair.Current().Certificate}
	}
	return config
}

// fetchTLS returns the status and body of a GET, or the error.
func fetchTLS(config *tls.Config, url string) string {
	r, err := (&http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}).Get(url)
	if err != nil {
		return err.Error()
	}
	defer r.Body.Close()
	body, _ := io.ReadAll(r.Body)
	return r.Status + "\n" + string(body)
}

func (c *tlsCluster) await(what string, ok func() bool) {
	c.t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			c.t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func (c *tlsCluster) awaitAllNodes(what string, config *tls.Config, wantPrefix string) {
	c.t.Helper()
	for _, n := range c.nodes {
		c.await(what, func() bool { return strings.HasPrefix(fetchTLS(config, "https://"+n["http"]+"/metrics"), wantPrefix) })
	}
}

func TestKeysAndCertificatesRotateUnderLoadWithoutFailedCall(t *testing.T) {
	testenv.Slow(t)
	c := newTLSCluster(t)
	ctx := t.Context()
	c.runCert("node n1 n2 n3", "client shop --grant write:limits --owner before")
	c.start("--bootstrap")
	c.start("--join " + c.nodes[0]["gossip"])
	c.start("--join " + c.nodes[0]["gossip"])
	c.runAsAdmin("cluster health --wait 60s")
	c.runAsAdmin("policy create --name api --algorithm sliding_log --rate 10000 --window 86400")
	c.runAsAdmin("policy assign api *")
	c.writeFile("key", c.runAsAdmin("key create app --grant write:limits"))

	dial := func(cfg client.Config) *client.Client {
		cfg.Addrs = []string{c.nodes[0]["grpc"]}
		cfg.Timeout = time.Minute
		cl, err := client.Dial(ctx, cfg)
		c.must(err)
		t.Cleanup(func() { _ = cl.Close() })
		return cl
	}

	ca := client.TLSFiles{CA: filepath.Join(c.dir, "ca.crt")}
	token := client.TokenFile(filepath.Join(c.dir, "key"))
	oldKey, err := token(ctx)
	c.must(err)
	byKey := dial(client.Config{TLSFiles: ca, Token: token})
	byCert := dial(client.Config{TLSFiles: c.files("shop")})
	stale := dial(client.Config{TLSFiles: ca, APIKey: oldKey})

	var stopped atomic.Bool
	var callers sync.WaitGroup
	var calls [8]atomic.Int64
	defer callers.Wait()
	defer stopped.Store(true)
	for i := range calls {
		cl := []*client.Client{byKey, byCert}[i%2]
		callers.Go(func() {
			for ; !stopped.Load(); time.Sleep(25 * time.Millisecond) {
				d, err := cl.Limits().Check(ctx, limits.Request{Client: fmt.Sprint("caller", i)})
				if err == nil && i < 2 {
					_, err = limitspb.NewPoliciesClient(cl.Conn()).ListPolicies(ctx, &limitspb.ListPoliciesRequest{})
				}

				if want := 10000 - calls[i].Add(1); err != nil || int64(d.Remaining) != want {
					t.Errorf("caller %d: got %d remaining and error %v, want %d", i, d.Remaining, err, want)
					return
				}
			}
		})
	}

	awaitMoreCalls := func() {
		for i := range calls {
			before := calls[i].Load()
			c.await("every caller has made more calls", func() bool { return t.Failed() || calls[i].Load() > before+1 })
		}
	}
	awaitMoreCalls()
	c.writeFile("key", c.runAsAdmin("key rotate app --overlap 5s"))

	old := c.config("admin")
	c.runCert("rotate-ca", "client admin --grant admin")
	c.awaitAllNodes("the nodes trust the new CA", c.config("admin"), "200")
	c.runCert("node n1 n2 n3", "client shop --grant write:limits --owner after")
	c.awaitAllNodes("the nodes have new certificates", old, "Get")
	c.await("the client uses its new certificate", func() bool {
		who, err := keyspb.NewKeysClient(byCert.Conn()).WhoAmI(ctx, &keyspb.WhoAmIRequest{})
		c.must(err)
		return strings.Contains(who.String(), "after")
	})

	c.runCert("retire-ca")
	old.RootCAs = c.config("").RootCAs
	c.awaitAllNodes("the old CA is rejected", old, "401")
	c.await("the old key is rejected", func() bool {
		_, err := stale.Limits().Check(ctx, limits.Request{Client: "stale"})
		return errors.Is(err, client.ErrUnauthenticated)
	})
	awaitMoreCalls()
}

func TestAllListenersUseTLS(t *testing.T) {
	c := newTLSCluster(t)
	other := newTLSCluster(t)
	c.runCert("node n1 --days 20", "client reader --grant read", "client worker --grant write:queues")
	c.start("--bootstrap --replicas 1 --redirect 127.0.0.1:0 --beanstalk :0 --beanstalk-key-file DIR/key --redis :0")
	n := c.nodes[0]
	c.writeFile("key", c.runAsAdmin("key create jobs --grant write:queues"))

	expect := func(what, got, want string) {
		t.Helper()
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %.500q, want %q in it", what, got, want)
		}
	}
	expect("status", c.runAsAdmin("cluster status"), "a certificate of n1 expires at")
	expect("short URL", c.runAsAdmin("link create https://example.com"), "https://"+n["http"])
	expect("bench", c.runAsAdmin("bench link-redirect --keys 1 --clients 1 --warmup 0s --duration 100ms -o json"), `"errors": 0`)
	expect("metrics", fetchTLS(c.config("reader"), "https://"+n["http"]+"/metrics"), "holdfast_certificate_expiry_timestamp_seconds{")
	expect("metrics for an unauthenticated client", fetchTLS(c.config(""), "https://"+n["http"]+"/metrics"), "401")
	expect("public listener", fetchTLS(c.config(""), "https://"+n["redirect"]+"/none"), "404")
	expect("plain HTTP", fetchTLS(nil, "http://"+n["http"]+"/healthz"), "uses TLS")
	secret, err := os.ReadFile(filepath.Join(c.dir, "join-secret"))
	c.must(err)
	storedSecret, _ := os.ReadFile(filepath.Join(c.dir, "data1", "join-secret"))
	expect("join secret", string(storedSecret), string(secret))

	askRedis := func(conn net.Conn, err error) string {
		c.must(err)
		defer conn.Close()
		_, _ = io.WriteString(conn, "GET a\r\n")
		line, _ := bufio.NewReader(conn).ReadString('\n')
		return line
	}
	expect("Redis with a certificate", askRedis(tls.Dial("tcp", n["redis"], c.config("reader"))), "$-1")
	expect("Redis without a credential", askRedis(tls.Dial("tcp", n["redis"], c.config(""))), "NOAUTH")
	expect("plain Redis", askRedis(new(net.Dialer).DialContext(t.Context(), "tcp", n["redis"])), "rediss://")

	for name, want := range map[string]bool{"worker": true, "reader": false, "": false} {
		conn, err := tls.Dial("tcp", n["beanstalk"], c.config(name))
		c.must(err)
		_, _ = io.WriteString(conn, "reserve-with-timeout 0\r\nput 0 0 60 1\r\nx\r\n")
		in := bufio.NewScanner(conn)

		in.Scan() // the reply to reserve
		if got := in.Scan() && strings.HasPrefix(in.Text(), "INSERTED"); got != want {
			t.Errorf("beanstalk with certificate %q: got %q, want inserted %v", name, in.Text(), want)
		}

		if want {
			c.runAsAdmin("key revoke worker --certificate")
			_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
			if in.Scan() || errors.Is(in.Err(), os.ErrDeadlineExceeded) {
				t.Error("the beanstalk connection is still open after its certificate was revoked")
			}
		}
		_ = conn.Close()
	}

	foreign := other.files("admin")
	for _, test := range []struct{ addr, flags, wantText string }{
		{n["grpc"], "--tls-ca DIR/ca.crt", "--api-key-file"},
		{n["grpc"], "--tls-ca " + foreign.CA, "a CA that this client does not trust"},
		{n["grpc"], "--tls-ca DIR/ca.crt --tls-cert " + foreign.Cert + " --tls-key " + foreign.Key, "a CA that the node does not trust"},
		{n["grpc"], "", "the node uses TLS"},
		{n["http"], "--tls-ca DIR/ca.crt", "not the node's gRPC port"},
		{shell.Addrs()[0], "--tls", "does not use TLS"},
		{n["grpc"], "--api-key-file hfk_mistaken", "open (a token)"},
		{"192.0.2.1:7400", "--api-key-file DIR/key", "--allow-plaintext-key"},
	} {
		_, errs, _ := shell.RunAt(t.Context(), test.addr, c.args("cluster status "+test.flags)...)
		expect(test.flags, errs, test.wantText)
	}

	_, port, _ := net.SplitHostPort(n["grpc"])
	_, err = client.Dial(t.Context(), client.Config{Addrs: []string{"localhost:" + port}, TLSFiles: c.files("admin"), TLS: &tls.Config{ServerName: "elsewhere"}})
	expect("wrong host", fmt.Sprint(err), "is for another host")
}

func TestCertRenewalKeepsHostsAndSecretFilesArePrivate(t *testing.T) {
	c := newTLSCluster(t)
	c.runCert("node n1=10.0.0.1,db.example.com", "rotate-ca", "node n1", "retire-ca")
	pair, err := tls.LoadX509KeyPair(c.dir+"/nodes/n1/node.crt", c.dir+"/nodes/n1/node.key")
	c.must(err)

	for _, host := range []string{"10.0.0.1", "db.example.com", "localhost"} {
		_, err := pair.Leaf.Verify(x509.VerifyOptions{DNSName: host, Roots: c.config("").RootCAs})
		c.must(err)
	}

	c.must(filepath.Walk(c.dir, func(path string, info os.FileInfo, err error) error {
		text, _ := os.ReadFile(path)
		if secret := strings.Contains(string(text), "PRIVATE") || info.Name() == "join-secret"; secret && info.Mode().Perm() != 0o600 {
			t.Errorf("%s has mode %v, want 0600", path, info.Mode())
		}
		return err
	}))

	shell.CheckExit(t, cli.ExitRejected, map[string]string{"cert init --dir " + c.dir: "exists already", "cert node n1 --dir " + t.TempDir(): "cert init"})
}

func TestUnprotectedListenersRequireExplicitFlag(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"dev --redirect :1":                                    "--plaintext redirect",
		"dev --redis :1":                                       "--plaintext redis",
		"dev --beanstalk :1 --insecure":                        "--beanstalk-open",
		"dev --beanstalk :1 --tls-cert a --tls-key b":          "--beanstalk-open",
		"dev --beanstalk :1 --tls-dir a --plaintext beanstalk": "--beanstalk-open",
		"dev --grpc :1 --plaintext grpc":                       "use redirect, beanstalk",
		"dev --tls-dir a --insecure":                           "--tls-optional",
		"dev --tls":                                            "for clients",
		"dev --acme-domains a.example":                         "--acme-cache",
		"dev --acme-domains a.example --acme-cache a":          "add --redirect or --public",
		"dev --public :1":                                      "--public-cert, --acme-domains, or --plaintext public",
		"dev --public :1 --public-cert a":                      "--public-key",
		"cert node ../n1":                                      "NAME=HOST",
		"cert node n1=10.0.0.1:7400":                           "without a port",
		"cert client a --grant root":                           "--grant",
	})
}

func TestEachPublicListenerCanHaveCertificatesForBrowsers(t *testing.T) {
	const acme = " --acme-domains a.example --acme-cache a"
	for flags, want := range map[string]string{
		"--public :1 --public-cert a --public-key b":            "public",
		"--public :1" + acme:                                    "public",
		"--public :1 --redirect :2" + acme:                      "redirect public",
		"--public :1 --redirect :2 --plaintext redirect" + acme: "public",
		"--public :1 --redirect :2 --plaintext public" + acme:   "redirect",
		"--public 127.0.0.1:1 --redirect :2" + acme:             "redirect",
	} {
		c, err := loadConfig(t, strings.Fields(flags), nil, "")
		if err == nil {
			err = c.check()
		}
		if err != nil {
			t.Errorf("%s: %v", flags, err)
			continue
		}

		secured := slices.DeleteFunc([]string{"redirect", "public"}, func(name string) bool { return !c.usesTLS(name) })
		if got := strings.Join(secured, " "); got != want {
			t.Errorf("%s: got TLS on %q, want %q", flags, got, want)
		}
	}
}

func TestEachPublicListenerServesItsOwnCertificate(t *testing.T) {
	testenv.Slow(t)
	c := newTLSCluster(t)
	c.runCert("node n1 links=go.example routes=notify.example")
	c.start("--bootstrap --replicas 1 " +
		"--redirect 127.0.0.1:0 --redirect-cert DIR/nodes/links/node.crt --redirect-key DIR/nodes/links/node.key " +
		"--public 127.0.0.1:0 --public-cert DIR/nodes/routes/node.crt --public-key DIR/nodes/routes/node.key")

	// The client sends no server name (SNI), so each listener presents its default certificate, which is its first one.
	for listener, want := range map[string]string{"redirect": "go.example", "public": "notify.example"} {
		conn, err := tls.Dial("tcp", c.nodes[0][listener], c.config(""))
		c.must(err)
		if got := conn.ConnectionState().PeerCertificates[0].DNSNames; !slices.Contains(got, want) {
			t.Errorf("--%s: got a certificate for %v, want %s", listener, got, want)
		}
		c.must(conn.Close())
	}
}

func TestStartCommandsInTLSDocsAreValid(t *testing.T) {
	page, err := os.ReadFile("../../docs/security/tls.md")
	starts := regexp.MustCompile(`(?m)^holdfast start (--name .*)`).FindAllStringSubmatch(string(page), -1)
	if len(starts) != 6 {
		t.Fatalf("got %d commands and error %v, want 6", len(starts), err)
	}

	for _, start := range starts {
		c, err := loadConfig(t, strings.Fields(start[1]), nil, "")
		if err == nil {
			err = errors.Join(c.check(), c.checkReachable())
		}
		if err != nil {
			t.Errorf("%s: %v", start[0], err)
		}
	}
}
