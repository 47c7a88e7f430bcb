package process_test

import (
	"bufio"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/public"
	"github.com/holdfastdb/holdfast/rpc/types/activity/collect"
	"github.com/holdfastdb/holdfast/rpc/types/kv/redis"
	"github.com/holdfastdb/holdfast/rpc/types/links"
)

var publicPaths = []string{"/healthz", "/readyz", "/.well-known/jwks.json"}

// publicPages are the console's login pages and static assets.
var publicPages = []string{"login", "login-provider", "login-callback", "console.css", "console.js"}

const publicService = "/grpc.health.v1.Health/"

// bypassAttempts returns HTTP requests that try to reach a route without a credential.
func bypassAttempts(route string) (requests []string) {
	method, path, _ := strings.Cut(route, " ")
	add := func(method, target, header string) {
		requests = append(requests, method+" "+target+" HTTP/1.1\r\nHost: localhost\r\n"+header+"\r\n")
	}

	for _, prefix := range []string{"", "/", "http://localhost", "/healthz/..", "/healthz/%2e%2e", "/ofrep/..", "/code/..", "/.well-known/jwks.json/%2e%2e/%2e%2e"} {
		add(method, prefix+path, "")
	}

	for _, target := range []string{path + "/", path + ";/healthz", path + "?/healthz", strings.ToUpper(path), fmt.Sprintf("/%%%x%s", path[1], path[2:])} {
		add(method, target, "")
	}

	for _, other := range []string{"HEAD", "OPTIONS", "POST", "CONNECT"} {
		add(other, path, "X-HTTP-Method-Override: "+method+"\r\nContent-Type: application/x-www-form-urlencoded\r\n")
	}

	add(method, path, "X-Forwarded-For: 127.0.0.1\r\nHoldfast-Actor: local\r\nAuthorization: Basic YWRtaW46\r\n")
	return requests
}

// wantHTTPRejected fails the test unless the request is rejected or redirected, or is for a path that needs no credential.
func wantHTTPRejected(t *testing.T, h http.Handler, request string) {
	r, err := http.ReadRequest(bufio.NewReader(strings.NewReader(request)))
	if err != nil {
		return
	}

	w := httptest.NewRecorder()
	r.RemoteAddr = "127.0.0.1:1"
	h.ServeHTTP(w, r)
	var resp struct{ Reason, ErrorCode string }
	_ = json.Unmarshal(w.Body.Bytes(), &resp) // error pages for short links are not JSON

	switch w.Code {
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusMisdirectedRequest, http.StatusTooManyRequests, http.StatusTemporaryRedirect:
		return
	case http.StatusBadRequest, http.StatusNotFound, http.StatusMethodNotAllowed:
		if resp.Reason+resp.ErrorCode == "" || slices.Contains(publicPaths, r.URL.Path) ||
			strings.Contains(w.Body.String(), "failed logins") || strings.Contains(w.Body.String(), "escape the whole name") {
			return
		}
	case http.StatusNoContent:
		if r.Method == http.MethodOptions {
			return
		}
	case http.StatusSeeOther:
		if to, _, _ := strings.Cut(w.Header().Get("Location"), "?"); w.Body.Len() == 0 && (to == "login" || to == "console/") {
			return
		}
	case http.StatusOK:
		if slices.Contains(publicPages, strings.TrimPrefix(r.URL.Path, console.DefaultPath)) && !strings.Contains(w.Body.String(), "<nav") {
			return
		}
		if slices.Contains(publicPaths, r.URL.Path) || r.URL.Path == "/robots.txt" {
			return
		}
	}

	t.Errorf("%q: got %d %.200q, want a rejection", request, w.Code, w.Body)
}

func TestEveryPortRejectsUnauthenticatedClients(t *testing.T) {
	g := startAuthNode(t, func(c *process.Config) {
		const all = "0.0.0.0:0"
		c.GRPC = all
		c.HTTP = all
		c.Peer = all
		c.Node.Gossip = all
		c.Auth = false
		c.Advertise = "127.0.0.1"
		c.Listeners = append((&links.Options{Addr: all}).Listeners(), beanstalkAt(all, filepath.Join(t.TempDir(), "missing"))...)
		c.Listeners = append(c.Listeners, (&redis.Flags{Addr: all}).Listeners()...)
	})

	t.Run("http and redirect", g.tryRoutes)
	t.Run("console", g.tryConsole)
	t.Run("grpc", g.tryMethods)
	t.Run("peer", g.tryPeer)

	t.Run("beanstalk", func(t *testing.T) {
		if got := firstLine(t, g.Addr("beanstalk"), "stats\r\n"); got != "PERMISSION_DENIED" {
			t.Errorf("got %q, want PERMISSION_DENIED", got)
		}
	})

	t.Run("redis", func(t *testing.T) {
		if got := firstLine(t, g.Addr("redis"), "GET a\r\n"); !strings.HasPrefix(got, "-NOAUTH") {
			t.Errorf("got %q, want NOAUTH", got)
		}
	})

	t.Run("gossip", func(t *testing.T) {
		for _, key := range [][]byte{nil, make([]byte, 32)} {
			c := memberlist.DefaultLocalConfig()
			c.BindAddr = "127.0.0.1"
			c.BindPort = 0
			c.SecretKey = key
			c.LogOutput = io.Discard
			list, err := memberlist.Create(c)
			if err != nil {
				t.Fatal(err)
			}

			if _, err := list.Join([]string{g.Node.GossipAddr()}); err == nil || list.NumMembers() != 1 {
				t.Errorf("got the members %v and error %v, want a rejection", list.Members(), err)
			}
			_ = list.Shutdown()
		}
	})
}

// signedLinks are the paths that are authorized by a signature in the URL, so they return 403 instead of 401.
var signedLinks = []string{
	"/api/v1/notifications/unsubscribe", "/api/v1/notifications/click", "/api/v1/notifications/callback",
	"/api/v1/uploads/1", "/api/v1/shares/1", "/api/v1/signed/1", "/api/v1/activity/1/files/1/1",
}

// tryEvents sends activity events with a guessed write key. It includes the body, because a write key may be in the body.
func (g *authNode) tryEvents(t *testing.T) {
	const body = `{"writeKey":"hfw_guessed","batch":[{"type":"track","event":"Paid","userId":"ann"}]}`
	for _, head := range bypassAttempts("POST /v1/batch") {
		request := fmt.Sprintf("%sContent-Length: %d\r\n\r\n%s", strings.TrimSuffix(head, "\r\n"), len(body), body)
		wantHTTPRejected(t, g.Server().HTTP, request)
	}
}

func TestPublicPortAcceptsLargeBatchWithWriteKey(t *testing.T) {
	g := startAuthNode(t, func(c *process.Config) { c.Listeners = (&public.Flags{Addr: "0.0.0.0:0"}).Listeners() })
	project, err := activitypb.NewActivityClient(g.local).PutProject(t.Context(), &activitypb.ActivityProject{Project: "shop"})
	if err != nil {
		t.Fatal(err)
	}

	events := strings.Repeat(`,{"type":"track","event":"Paid","userId":"ann","properties":{"note":"`+strings.Repeat("x", 1000)+`"}}`, 400)
	body := `{"batch":[` + events[1:] + `]}`
	login := base64.StdEncoding.EncodeToString([]byte(project.WriteKey + ":"))

	request := fmt.Sprintf("POST /v1/batch HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic %s\r\nContent-Length: %d\r\n\r\n%s", login, len(body), body)
	if got := firstLine(t, g.Addr("public"), request); got != "HTTP/1.1 200 OK" {
		t.Errorf("got %q, want 200", got)
	}
}

func (g *authNode) tryRoutes(t *testing.T) {
	for _, op := range append(g.operations(), serve.Info{Name: "GET /debug/pprof/profile", HTTP: true}) {
		if op.Name == collect.SendRoute {
			g.tryEvents(t)
			continue
		}

		for _, route := range routesOf(op) {
			for _, request := range bypassAttempts(route) {
				wantHTTPRejected(t, g.Server().HTTP, request)
			}

			if slices.Contains(publicPaths, strings.TrimPrefix(route, "GET ")) {
				continue
			}

			head := route + " HTTP/1.1\r\nHost: localhost\r\n"
			want := "HTTP/1.1 401 Unauthorized"
			if _, path, _ := strings.Cut(route, " "); slices.Contains(signedLinks, path) {
				want = "HTTP/1.1 403 Forbidden"
			}

			if got := firstLine(t, g.HTTPAddr(), head+"Content-Length: 100\r\n\r\n"); got != want {
				t.Errorf("%s: got %q, want %q before the body is sent", route, got, want)
			}
			wantHTTPRejected(t, g.Server().Public, head+"\r\n")
		}
	}
}

func (g *authNode) tryConsole(t *testing.T) {
	views := []string{"", "live", "search"}
	actions := []string{}
	for _, s := range console.Sections() {
		for _, v := range s.Views {
			views = append(views, v.Path)
		}
		for _, a := range s.Actions {
			actions = append(actions, a.Path)
		}
	}

	for method, paths := range map[string][]string{"GET": views, "POST": actions} {
		for _, path := range paths {
			route := method + " " + console.DefaultPath + path
			for _, request := range append(bypassAttempts(route), route+" HTTP/1.0\r\nHoldfast-Live: 1\r\n\r\n") {
				wantHTTPRejected(t, g.Server().HTTP, request)
			}

			wantHTTPRejected(t, g.Server().Public, route+" HTTP/1.0\r\n\r\n")
			w := httptest.NewRecorder()
			g.Server().HTTP.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, "http://localhost/console/"+path, nil))
			if to := w.Header().Get("Location"); !strings.HasPrefix(to, "login?") && w.Code != http.StatusUnauthorized {
				t.Errorf("%s: got %d to %q, want the login", route, w.Code, to)
			}
		}
	}

	for _, path := range append(publicPages, "keys", "login/../keys", "login%2f..%2fkeys") {
		wantHTTPRejected(t, g.Server().HTTP, "GET /console/"+path+" HTTP/1.0\r\nCookie: holdfast=guess; holdfast-flow=e30\r\n\r\n")
	}
}

func (g *authNode) tryMethods(t *testing.T) {
	for _, op := range g.operations() {
		m := op.Method
		if m == "" || strings.HasPrefix(m, publicService) {
			continue
		}

		if err := firstResponse(t.Context(), g.conn, m, nil, new(emptypb.Empty)); status.Code(err) != codes.Unauthenticated {
			t.Errorf("%s: got %v, want UNAUTHENTICATED before the request is sent", m, err)
		}

		for _, disguised := range []string{m[1:], "/" + m, publicService + ".." + m, m + publicService + "Watch"} {
			g.wantRejected(t, disguised, "")
		}
	}
}

func (g *authNode) wantRejected(t *testing.T, method, authorization string) {
	err := firstResponse(t.Context(), g.conn, method, new(emptypb.Empty), new(emptypb.Empty), "authorization", authorization)
	if !slices.Contains([]codes.Code{codes.Unauthenticated, codes.Unimplemented, codes.ResourceExhausted}, status.Code(err)) {
		t.Errorf("%q with %q: got %v, want a rejection", method, authorization, err)
	}
}

// tryPeer impersonates a cluster member, with an admin key and self-signed client certificates. The peer port trusts no
// certificate authority, so the issuer does not matter.
func (g *authNode) tryPeer(t *testing.T) {
	topology := g.Node.Topology()
	want := map[string]codes.Code{}
	for _, name := range []string{"Frames", "Install", "Call"} {
		want["/holdfast.peer.v1.Peer/"+name] = codes.PermissionDenied
	}

	for _, op := range g.operations() {
		if op.Method != "" {
			want[op.Method] = codes.Unimplemented
		}
	}

	_, edwards, _ := ed25519.GenerateKey(rand.Reader)
	p256, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	for _, key := range []crypto.Signer{edwards, p256} {
		c := &x509.Certificate{
			Subject:     pkix.Name{CommonName: "n1", Organization: []string{"Holdfast"}, OrganizationalUnit: []string{"holdfast:admin"}},
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		}

		der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}

		creds := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}})
		for methods := range slices.Chunk(slices.Collect(maps.Keys(want)), 20) { // an unauthenticated connection may carry only a few bytes
			conn := connectTo(t, topology.Nodes[0].Peer, creds)
			for _, method := range methods {
				err := firstResponse(t.Context(), conn, method, nil, new(emptypb.Empty),
					"holdfast-node", topology.Nodes[0].ID, "holdfast-cluster", topology.Cluster.ID, "x-api-key", g.key("admin"))
				if status.Code(err) != want[method] {
					t.Errorf("%s: got %v, want %v", method, err, want[method])
				}
			}
			_ = conn.Close()
		}
	}
}

func TestUnauthenticatedClientOnSameMachineCannotJoin(t *testing.T) {
	ctx, rejected := context.WithCancel(t.Context())
	defer rejected()

	g := startAuthNode(t, func(c *process.Config) {
		c.Node.Logger = slog.New(slog.NewJSONHandler(logMatcher{"no proof of the join secret", rejected}, nil))
	})

	p, err := process.Start(ctx, process.Config{
		GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0",
		Node: node.Config{Name: "n2", Dir: t.TempDir(), Gossip: "127.0.0.1:0", Join: []string{g.Node.GossipAddr()}},
	})
	if err == nil {
		_ = p.Close(ctx)
	}
	if ctx.Err() == nil || len(g.Node.Topology().Nodes) != 1 {
		t.Errorf("got error %v and %d members, want a rejection", err, len(g.Node.Topology().Nodes))
	}
}

func FuzzUnauthenticatedHTTP(f *testing.F) {
	g := startAuthNode(f, nil)
	for _, request := range bypassAttempts("GET /api/v1/policies") {
		f.Add(request)
	}

	f.Add("POST /ofrep/v1/evaluate/flags HTTP/1.0\r\nOrigin: https://a.example\r\nX-API-Key: " + keys.Generate() + "\r\nContent-Length: 2\r\n\r\n{}")
	f.Add("POST /console/login?_back=keys&key=x HTTP/1.0\r\nCookie: holdfast=x\r\n\r\n")
	f.Add("GET /metrics HTTP/1.0\r\nAuthorization: bearer e30.e30.\r\nAuthorization: Bearer\r\n\r\n")

	f.Fuzz(func(t *testing.T, request string) {
		wantHTTPRejected(t, g.Server().HTTP, request)
		wantHTTPRejected(t, g.Server().Public, request)
	})
}

func FuzzUnauthenticatedGRPC(f *testing.F) {
	g := startAuthNode(f, nil)
	f.Add("/holdfast.v1.Data/ClusterMap", "Bearer "+keys.Generate())
	f.Add("/holdfast.v1.Data/Frames", "bearer e30.e30.")

	f.Fuzz(func(t *testing.T, method, authorization string) {
		both := method + authorization
		sendable := len(both) < 4096 && !strings.ContainsFunc(both, func(r rune) bool { return r < ' ' || r > '~' })
		if sendable && !strings.HasPrefix(method, publicService) {
			g.wantRejected(t, method, authorization)
		}
	})
}
