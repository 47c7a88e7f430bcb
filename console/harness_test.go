package console_test

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"html"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
)

var update = flag.Bool("update", false, "write the golden files")

// site is a test cluster together with an HTTP client that acts as a browser without JavaScript. Time is virtual (synctest).
type site struct {
	t        *testing.T
	net      *network.Network
	nodes    []*process.Process // n1 at 127.0.0.1, n2 at 127.0.0.2, ...
	hosts    []*network.Host    // the simulated host of each node
	conn     *grpc.ClientConn   // to n1, with admin rights
	adminKey string             // set only if authentication is enabled
	base     string             // the URL of n1's console
	client   *http.Client
	header   http.Header // sent with each request
}

// must returns v, or panics if err is not nil. It is for test setup.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// run runs a test against a one-node cluster. No login is needed unless an option sets Auth.
func run(t *testing.T, test func(*testing.T, *site), options ...func(*process.Config)) {
	runNodes(t, 1, test, options...)
}

// runNodes runs a test against a cluster with the given number of nodes. options modify the configuration of each node.
func runNodes(t *testing.T, nodes int, test func(*testing.T, *site), options ...func(*process.Config)) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // some Raft goroutines exit only after a timeout
		c := &site{t: t, net: network.New(1), header: http.Header{}}
		for range nodes {
			c.startNode(nodes, options)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		for _, p := range c.nodes {
			for p.Node.Ready() != nil {
				if time.Sleep(100 * time.Millisecond); ctx.Err() != nil {
					t.Fatalf("the cluster did not start: %v", p.Node.Ready())
				}
			}
		}

		if c.nodes[0].NeedsCredentials() {
			c.adminKey = must(c.nodes[0].FirstAdminKey(ctx))
		}

		c.connect()
		test(t, c)
	})
}

func (c *site) startNode(replicas int, options []func(*process.Config)) {
	number := len(c.nodes) + 1
	host := c.net.Host(fmt.Sprint("127.0.0.", number))
	cfg := process.Config{
		GRPC: host.Addr(7400), Peer: host.Addr(7401), HTTP: host.Addr(7480), Console: console.Options{Path: console.DefaultPath},
		Listen: func(_ context.Context, addr string) (net.Listener, error) {
			return host.Listen(int(netip.MustParseAddrPort(addr).Port()))
		},
		Node: node.Config{
			Name: fmt.Sprint("n", number), Dir: "data", FS: vfs.NewMem(), Memory: 64 << 20, Shards: 2, Replicas: replicas, Bootstrap: number == 1,
			Gossip: host.Addr(7402), GossipTransport: must(host.ListenGossip(7402)), Dial: host.Dial, Timing: shard.Timing{Heartbeat: time.Second},
		},
	}

	if number > 1 {
		cfg.Node.Join, cfg.Node.JoinSecret = []string{c.nodes[0].Node.GossipAddr()}, c.nodes[0].Node.JoinSecret()
	}

	for _, option := range options {
		option(&cfg)
	}

	p, err := process.Start(c.t.Context(), cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		if err := p.Close(context.Background()); err != nil {
			c.t.Error(err)
		}
	})
	c.nodes, c.hosts = append(c.nodes, p), append(c.hosts, host)
	c.base = "http://" + c.nodes[0].HTTPAddr() + cfg.Console.Path
}

// connect creates the HTTP client and the gRPC connection.
func (c *site) connect() {
	host := c.net.Host("127.0.0.100")
	transport := &http.Transport{DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }}
	c.client = &http.Client{Transport: transport, Jar: must(cookiejar.New(nil))}
	asAdmin := func(ctx context.Context, method string, req, resp any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, o ...grpc.CallOption) error {
		return invoke(metadata.AppendToOutgoingContext(ctx, "x-api-key", c.adminKey), method, req, resp, cc, o...)
	}

	c.conn = must(grpc.NewClient("passthrough:///"+c.nodes[0].GRPCAddr(), grpc.WithContextDialer(host.Dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(asAdmin)))
	c.t.Cleanup(func() {
		transport.CloseIdleConnections()
		_ = c.conn.Close()
	})
}

// with returns a copy of the browser that shares its cookies and sends one more header.
func (c *site) with(name, value string) *site {
	other := *c
	other.header = c.header.Clone()
	other.header.Set(name, value)
	return &other
}

// as returns a separate browser that authenticates with a new API key, which has the given grants and a new owner.
func (c *site) as(grants ...string) *site {
	name := "k" + strings.ToLower(rand.Text()[:8])
	key := must(keyspb.NewKeysClient(c.conn).CreateKey(c.t.Context(), &keyspb.CreateKeyRequest{Name: name, Owner: name, Grants: grants}))
	other := c.with("Authorization", "Bearer "+key.Secret)
	other.client = &http.Client{Transport: c.client.Transport, Jar: must(cookiejar.New(nil))}
	return other
}

func (c *site) get(path string) *reply {
	c.t.Helper()
	return c.do(http.MethodGet, path, "")
}

// post submits a form to an action. pairs alternates field names and values. The field "_back" is the URL of the form's page.
func (c *site) post(path string, pairs ...string) *reply {
	c.t.Helper()
	form := url.Values{}
	for pair := range slices.Chunk(pairs, 2) {
		form.Add(pair[0], pair[1])
	}
	return c.do(http.MethodPost, path, form.Encode())
}

// do sends a request and follows any redirects.
func (c *site) do(method, path, form string) *reply {
	c.t.Helper()
	req := must(http.NewRequestWithContext(c.t.Context(), method, must(must(url.Parse(c.base)).Parse(path)).String(), strings.NewReader(form)))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")

	for name := range c.header {
		req.Header.Set(name, c.header.Get(name))
	}

	req.Host = c.header.Get("Host")
	resp, err := c.client.Do(req)
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()
	return &reply{c, resp.StatusCode, resp.Header, strings.TrimPrefix(resp.Request.URL.String(), c.base), string(must(io.ReadAll(resp.Body)))}
}

// reply is an HTTP response. Its assertion methods return the reply, so that they can be chained.
type reply struct {
	site   *site
	code   int
	header http.Header
	url    string // after redirects, relative to the console
	body   string
}

var (
	mainElement  = regexp.MustCompile(`(?s)<main[^>]*>(.*)</main>`)
	hiddenInput  = regexp.MustCompile(`<input type="hidden" name="([^"]*)" value="([^"]*)">`)
	varyingParts = regexp.MustCompile(`(name="_once") value="\w*"|(<time) [^<]*`)
	emptyLines   = regexp.MustCompile(`\s*\n`)
)

// main returns the content of the page's <main> element, or the whole body if there is none.
func (r *reply) main() string {
	if m := mainElement.FindStringSubmatch(r.body); m != nil {
		return m[1]
	}
	return r.body
}

// status stops the test unless the response has the given HTTP status.
func (r *reply) status(want int) *reply {
	r.site.t.Helper()
	if r.code != want {
		r.site.t.Fatalf("%s: got status %d, want %d:\n%s", r.url, r.code, want, r.main())
	}
	return r
}

// has checks that the page contains each of texts, either literally or HTML-escaped.
func (r *reply) has(texts ...string) *reply {
	r.site.t.Helper()
	for _, text := range texts {
		if !strings.Contains(r.body, text) && !strings.Contains(html.UnescapeString(r.body), text) {
			r.site.t.Errorf("%s lacks %q:\n%s", r.url, text, r.main())
		}
	}
	return r
}

// lacks checks that the raw HTML of the page contains none of texts.
func (r *reply) lacks(texts ...string) *reply {
	r.site.t.Helper()
	for _, text := range texts {
		if strings.Contains(r.body, text) {
			r.site.t.Errorf("%s has %q:\n%s", r.url, text, r.main())
		}
	}
	return r
}

// submit posts the page's first form for action, with pairs of names and values in addition to its hidden fields. On a
// confirmation page it confirms the plan; a dangerous action also needs "_name".
func (r *reply) submit(action string, pairs ...string) *reply {
	r.site.t.Helper()
	_, form, ok := strings.Cut(r.body, `method="post" action="`+action+`"`)
	if !ok {
		r.site.t.Fatalf("%s has no form for %s:\n%s", r.url, action, r.main())
	}

	form, _, _ = strings.Cut(form, "</form>")
	for _, m := range hiddenInput.FindAllStringSubmatch(form, -1) {
		pairs = append(pairs, html.UnescapeString(m[1]), html.UnescapeString(m[2]))
	}
	return r.site.post(action, pairs...)
}

// golden compares the page with testdata/NAME.html, ignoring times, nonces and matches of the regular expressions in ignore.
func (r *reply) golden(name string, ignore ...string) *reply {
	r.site.t.Helper()
	text := strings.ReplaceAll(varyingParts.ReplaceAllString(r.main(), "$1$2"), "<time<", "<time><")
	for _, pattern := range ignore {
		text = regexp.MustCompile(pattern).ReplaceAllString(text, "…")
	}

	golden(r.site.t, name, text)
	return r
}

func golden(t *testing.T, name, got string) {
	t.Helper()
	got = emptyLines.ReplaceAllString(strings.TrimSpace(got), "\n") + "\n"

	path := filepath.Join("testdata", name+".html")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	if want, err := os.ReadFile(path); err != nil || got != string(want) {
		t.Errorf("%s differs (%v); run the test with -update and review the change. Got:\n%s", path, err, got)
	}
}
