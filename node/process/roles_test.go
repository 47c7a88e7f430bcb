package process_test

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	_ "net/http/pprof" // registers its handlers with http.DefaultServeMux
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues/beanstalk"
)

var update = flag.Bool("update", false, "write the golden files")

// authNode is a test node that requires credentials by default.
type authNode struct {
	*process.Process
	t     testing.TB
	conn  *grpc.ClientConn
	local serve.Local
	keys  map[string]string // API key secrets, by their grants
}

func startAuthNode(t testing.TB, change func(*process.Config)) *authNode {
	t.Helper()
	cfg := process.Config{
		GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Auth: true, Profiles: http.DefaultServeMux, Origins: []string{"*"},
		Console: console.Options{Path: console.DefaultPath},
		Node: node.Config{
			Name: "n1", Dir: t.TempDir(), Gossip: "127.0.0.1:0", Bootstrap: true, Shards: 1, Replicas: 1,
			Timing: shard.Timing{Heartbeat: 100 * time.Millisecond},
		},
	}

	if change != nil {
		change(&cfg)
	}

	p, err := process.Start(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		http.DefaultClient.CloseIdleConnections()
		_ = p.Close(context.Background())
	})

	local, err := p.Server().Local()
	if err := cmp.Or(err, p.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}

	local.Default = access.Unrestricted(access.LocalName)
	return &authNode{p, t, connectTo(t, p.GRPCAddr(), insecure.NewCredentials()), local, make(map[string]string)}
}

func onLoopback(addr string) string { return "127.0.0.1" + addr[strings.LastIndex(addr, ":"):] }

func connectTo(t testing.TB, addr string, creds credentials.TransportCredentials) *grpc.ClientConn {
	conn, err := grpc.NewClient(onLoopback(addr), grpc.WithTransportCredentials(creds))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// key returns an API key with the grants. Keys are cached, and named k0, k1 and so on in order of creation.
func (g *authNode) key(grants ...string) string {
	id := fmt.Sprint(grants)
	if g.keys[id] == "" {
		resp, err := keyspb.NewKeysClient(g.local).CreateKey(g.t.Context(), &keyspb.CreateKeyRequest{Name: fmt.Sprint("k", len(g.keys)), Grants: grants})
		if err != nil {
			g.t.Fatal(err)
		}
		g.keys[id] = resp.Secret
	}
	return g.keys[id]
}

// firstResponse sends one message to a method of any kind, and receives one.
func firstResponse(ctx context.Context, conn *grpc.ClientConn, method string, req, resp proto.Message, header ...string) error {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, header...), time.Minute)
	defer cancel()

	st, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}

	if req != nil {
		_ = st.SendMsg(req) // RecvMsg returns the error
		if method != corepb.Data_Frames_FullMethodName {
			_ = st.CloseSend()
		}
	}
	return st.RecvMsg(resp)
}

// A verdict is the outcome of authorization: "401", "403" or admitted. Any other error counts as admitted, because the
// test's requests are empty and therefore often invalid.
const admitted = "yes"

func verdictOf(reason string) string {
	return cmp.Or(map[string]string{"UNAUTHENTICATED": "401", "PERMISSION_DENIED": "403"}[reason], admitted)
}

// overGRPC calls a gRPC method with an API key, and returns the verdict.
func (g *authNode) overGRPC(method, key string, req, resp proto.Message) string {
	err := firstResponse(g.t.Context(), g.conn, method, req, resp, "authorization", "Bearer "+key)
	if err == nil || errors.Is(err, io.EOF) {
		return admitted
	}

	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok {
			return verdictOf(info.Reason)
		}
	}
	return verdictOf(strings.ToUpper(strings.Replace(status.Code(err).String(), "Denied", "_Denied", 1)))
}

// inFrame sends an operation in a frame with an API key, and returns the verdict.
func (g *authNode) inFrame(op serve.Info, key string) string {
	req := &corepb.FrameRequest{
		Client: []byte(rand.Text()[:16]), Shard: 1, Seq: 1, Query: op.Number >= serve.FirstQuery,
		Ops: []*corepb.Op{{Type: uint32(op.Type), Method: uint32(op.Number)}},
	}

	var resp corepb.FrameResponse
	if v := g.overGRPC(corepb.Data_Frames_FullMethodName, key, req, &resp); v != admitted {
		return v
	}
	if len(resp.Results) != 1 {
		g.t.Fatalf("%s: got %v, want a result", op.Name, &resp)
	}
	return verdictOf(resp.Results[0].Reason)
}

func (g *authNode) send(route string, header ...string) *http.Response {
	method, path, _ := strings.Cut(route, " ")
	req, err := http.NewRequestWithContext(g.t.Context(), method, "http://"+onLoopback(g.HTTPAddr())+path, nil)
	if err != nil {
		g.t.Fatal(err)
	}

	for pair := range slices.Chunk(header, 2) {
		req.Header.Add(pair[0], pair[1])
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		g.t.Fatal(err)
	}
	return resp
}

// overHTTP requests a route such as "GET /metrics" with an API key, and returns the verdict.
func (g *authNode) overHTTP(route, key string, header ...string) string {
	resp := g.send(route, append(header, "X-API-Key", key)...)
	defer resp.Body.Close()

	if resp.StatusCode < http.StatusBadRequest {
		return admitted
	}

	body, _ := io.ReadAll(resp.Body)
	if strings.Contains(string(body), "no method") || (strings.Contains(route, "/ofrep/") && !strings.Contains(string(body), `"errorCode"`)) {
		g.t.Errorf("%s: unexpected error %s", route, body)
	}
	if resp.StatusCode == http.StatusForbidden || (resp.StatusCode == http.StatusUnauthorized && !strings.Contains(string(body), serve.TokenRejected.Reason)) {
		return fmt.Sprint(resp.StatusCode)
	}
	return admitted
}

// operations returns the registered operations, plus the HTTP routes and gRPC methods that are served without being registered.
func (g *authNode) operations() []serve.Info {
	ops := g.local.Operations()
	for area, routes := range map[access.Area][]string{
		access.Cluster: {"GET /healthz", "GET /readyz", "GET /metrics", "GET /openapi.json", "GET /debug/pprof/", "GET /debug/pprof/trace?seconds=0.001"},
		access.Flags:   {"POST /ofrep/v1/evaluate/flags", "POST /ofrep/v1/evaluate/flags/{key}", "GET /ofrep/v1/sse"},
	} {
		for _, route := range routes {
			ops = append(ops, serve.Info{Rule: serve.Rule{Area: area}, Name: route, HTTP: true})
		}
	}

	for name, service := range g.Server().GRPC.GetServiceInfo() {
		for _, m := range service.Methods {
			if method := "/" + name + "/" + m.Name; !slices.ContainsFunc(ops, func(o serve.Info) bool { return o.Method == method }) {
				ops = append(ops, serve.Info{Rule: serve.Rule{Area: access.Cluster}, Method: method})
			}
		}
	}
	return ops
}

var wildcard = regexp.MustCompile(`\{[^}]*\}`)

// routesOf returns a request such as "GET /a/1" for each HTTP route of an operation.
func routesOf(op serve.Info) (routes []string) {
	if op.HTTP {
		return []string{wildcard.ReplaceAllString(strings.TrimSuffix(op.Name, "{$}"), "1")}
	}

	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(op.Method, "/"), "/", ".")))
	if err != nil {
		return nil // the operation has no gRPC method and can be called only in a frame
	}

	first, _ := proto.GetExtension(d.Options(), annotations.E_Http).(*annotations.HttpRule)
	for _, r := range append([]*annotations.HttpRule{first}, first.GetAdditionalBindings()...) {
		for method, path := range map[string]string{"GET": r.GetGet(), "POST": r.GetPost(), "PUT": r.GetPut(), "PATCH": r.GetPatch(), "DELETE": r.GetDelete()} {
			if path != "" {
				routes = append(routes, method+" "+wildcard.ReplaceAllString(path, "1"))
			}
		}
	}
	return routes
}

// verdicts calls an operation with each key over each transport (gRPC, HTTP, frame). It formats a transport's verdicts as
// one table row, with a column per key, and maps each distinct row to the transports that produced it.
func (g *authNode) verdicts(op serve.Info, keys ...string) map[string][]string {
	transports := make(map[string][]string)
	try := func(transport string, call func(key string) string) {
		row := ""
		for _, key := range keys {
			row += fmt.Sprintf("%-6s", call(key))
		}
		transports[row] = slices.Compact(append(transports[row], transport))
	}

	if op.Method != "" {
		try("grpc", func(key string) string { return g.overGRPC(op.Method, key, new(emptypb.Empty), new(emptypb.Empty)) })
	}

	for _, route := range routesOf(op) {
		try("http", func(key string) string { return g.overHTTP(route, key) })
	}

	if op.Number != 0 {
		try("frame", func(key string) string { return g.inFrame(op, key) })
	}
	return transports
}

const rolesHeader = `# Who may call what? Written by: go test ./node/process -run TestEveryOperation -update
# none has no credential. other is an admin of all other areas. read, write and admin have that role for the area.
none  other read  write admin area     ways in         operation
`

func TestEveryOperationRespondsToEveryRoleAsListed(t *testing.T) {
	g := startAuthNode(t, nil)
	rows := make(map[access.Area]map[string]string)
	for _, op := range g.operations() {
		area, name := string(op.Area), cmp.Or(op.Method, op.Name)
		var others []string
		for _, other := range all.Types.Areas() {
			if other != op.Area {
				others = append(others, "admin:"+string(other))
			}
		}

		if rows[op.Area] == nil {
			rows[op.Area] = make(map[string]string)
		}

		for row, transports := range g.verdicts(op, "", g.key(others...), g.key("read:"+area), g.key("write:"+area), g.key("admin:"+area)) {
			rows[op.Area][name+" "+row] = fmt.Sprintf("%s%-9s%-16s%s\n", row, area, strings.Join(transports, ","), name)
		}

		if op.Role != 0 && op.Scope == serve.WholeArea {
			if got := g.verdicts(op, g.key("admin:*:shop/*")); len(got) != 1 || got["403   "] == nil {
				t.Errorf("%s needs a grant for the whole area, but a tenant-scoped key got %v", name, got)
			}
		}

		if op.Role == serve.Read && op.Number != 0 && op.Number < serve.FirstQuery && op.Name != "ReportUsage" {
			t.Errorf("%s is a command, but needs only the role read", name)
		}
	}

	for area, lines := range rows {
		compareRoles(t, "testdata/roles/"+strings.Replace(string(area), "*", "everything", 1)+".txt", lines)
	}
}

// compareRoles compares the rows of an area with its golden file.
func compareRoles(t *testing.T, golden string, rows map[string]string) {
	got := rolesHeader
	for _, key := range slices.Sorted(maps.Keys(rows)) {
		got += rows[key]
	}

	if *update {
		if err := os.WriteFile(golden, []byte(got), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	want, err := os.ReadFile(golden)
	if err != nil || len(got) != len(want) {
		t.Errorf("%s has %d bytes (error %v), the responses have %d: run with -update and review the difference", golden, len(want), err, len(got))
	}

	for line := range strings.Lines(got) {
		if !strings.Contains(string(want), line) {
			t.Errorf("not in %s: %s", golden, line)
		}
	}
}

func (g *authNode) wantVerdict(verdict, route, key string, header ...string) {
	g.t.Helper()
	if got := g.overHTTP(route, key, header...); got != verdict {
		g.t.Errorf("%s %q: got %s, want %s", route, header, got, verdict)
	}
}

func TestKeyIsEnforcedEvenIfAuthIsOptional(t *testing.T) {
	g := startAuthNode(t, func(c *process.Config) { c.Auth = false })
	g.wantVerdict(admitted, "POST /api/v1/policies", "")
	g.wantVerdict(admitted, "POST /api/v1/policies", "meant for a proxy")
	g.wantVerdict("401", "POST /api/v1/policies", g.key("read"), "X-API-Key", "another")
	g.wantVerdict("403", "POST /api/v1/policies", g.key("read"))
	g.wantVerdict("401", "POST /api/v1/policies", keys.Generate())
}

func TestAnonymousCallersHaveOnlyTheirGrants(t *testing.T) {
	g := startAuthNode(t, func(c *process.Config) {
		c.Anonymous = []access.Grant{{Role: access.Read, Area: access.Flags, Pattern: "web/*"}}
	})

	g.wantVerdict(admitted, "POST /ofrep/v1/evaluate/flags", "", "Flagd-Selector", "flagSetId=web")
	g.wantVerdict("401", "POST /ofrep/v1/evaluate/flags", "wrong", "Flagd-Selector", "flagSetId=web")
	g.wantVerdict("401", "POST /ofrep/v1/evaluate/flags", "", "Flagd-Selector", "flagSetId=bank")
	g.wantVerdict("401", "GET /metrics", "")
}

func TestOFREPAndGuardEnforceFlagSetScope(t *testing.T) {
	g := startAuthNode(t, nil)
	key := g.key("write:flags:shop/test")
	for env, verdict := range map[string]string{"test": admitted, "prod": "403"} {
		g.wantVerdict(verdict, "POST /ofrep/v1/evaluate/flags/f", key, "Flagd-Selector", "flagSetId=shop/"+env)
		g.wantVerdict(verdict, "GET /ofrep/v1/sse?selector=flagSetId%3Dshop/"+env, key)
		g.wantVerdict(verdict, "POST /api/v1/flags/shop/f/guard?env="+env, key)
	}

	for method, want := range map[string]int{"OPTIONS": http.StatusNoContent, "POST": http.StatusUnauthorized} {
		r := g.send(method+" /ofrep/v1/evaluate/flags", "Origin", "https://app.example")
		if _ = r.Body.Close(); r.StatusCode != want || r.Header.Get("Access-Control-Allow-Origin") == "" {
			t.Errorf("%s of a web page without a key: got %d %v, want %d with CORS", method, r.StatusCode, r.Header, want)
		}
	}
}

func TestStreamsEndWhenTheirKeyIsRevoked(t *testing.T) {
	g := startAuthNode(t, nil)
	key := g.key("read")
	events := g.send("GET /ofrep/v1/sse", "X-API-Key", key)
	defer events.Body.Close()

	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "x-api-key", key), time.Minute)
	defer cancel()

	context.AfterFunc(ctx, func() { _ = events.Body.Close() })
	streams := make(map[string]grpc.ClientStream)
	for method, req := range map[string]proto.Message{
		corepb.Data_Frames_FullMethodName: &corepb.FrameRequest{}, sessionspb.Sessions_Follow_FullMethodName: &sessionspb.FollowRequest{Shard: 1, Ping: 1},
		"/flagd.sync.v1.FlagSyncService/SyncFlags": nil, "/flagd.evaluation.v2.Service/EventStream": nil, corepb.Data_WatchNodes_FullMethodName: nil,
	} {
		st, err := g.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: req != nil, ServerStreams: true}, method)
		if err == nil {
			err = cmp.Or(st.SendMsg(cmp.Or[proto.Message](req, new(emptypb.Empty))), st.RecvMsg(new(emptypb.Empty)))
		}
		if err != nil {
			t.Fatal(method, err)
		}
		streams[method] = st
	}

	g.wantVerdict(admitted, "DELETE /api/v1/keys/k0", g.key("admin"))
	for method, st := range streams {
		var err error
		for err == nil {
			err = st.RecvMsg(new(emptypb.Empty))
		}
		if !strings.Contains(err.Error(), "revoked") {
			t.Errorf("%s: got %v, want an error about the revoked key", method, err)
		}
	}

	if _, err := io.ReadAll(events.Body); err != nil || events.StatusCode != http.StatusOK {
		t.Errorf("OFREP's events: got %d, %v, want a stream that ends", events.StatusCode, err)
	}
}

// firstLine sends text on a new connection and returns the first line of the response.
func firstLine(t testing.TB, addr, text string) string {
	c, err := new(net.Dialer).DialContext(t.Context(), "tcp", onLoopback(addr))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	_ = c.SetDeadline(time.Now().Add(time.Minute))
	_, _ = io.WriteString(c, text)
	line, _ := bufio.NewReader(c).ReadString('\n')
	return strings.TrimSpace(line)
}

func beanstalkAt(addr, keyFile string) []serve.Listener {
	return (&beanstalk.Flags{Addr: addr, KeyFile: keyFile}).Listeners()
}

func TestBeanstalkReloadsKeyFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "key")
	g := startAuthNode(t, func(c *process.Config) { c.Auth, c.Listeners = false, beanstalkAt("127.0.0.1:0", file) })
	for _, step := range [][2]string{{g.key("write:queues"), "INSERTED"}, {"", "PERMISSION_DENIED"}} {
		if err := os.WriteFile(file, []byte(step[0]+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}

		for deadline := time.Now().Add(time.Minute); !strings.HasPrefix(firstLine(t, g.Addr("beanstalk"), "put 0 0 1 1\r\nx\r\n"), step[1]); time.Sleep(100 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("put never got the response %s", step[1])
			}
		}
	}

	_, err := process.Start(t.Context(), process.Config{GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Listeners: beanstalkAt("0.0.0.0:0", "")})
	if err == nil || !strings.Contains(err.Error(), "--beanstalk-key-file") {
		t.Errorf("non-loopback address without a key file: got %v, want an error that mentions --beanstalk-key-file", err)
	}
}

func TestDelayedRequestBodyIsRejectedAfterKeyRevocation(t *testing.T) {
	g := startAuthNode(t, nil)
	key := g.key("write")

	type pendingRequest struct {
		net.Conn
		responses *bufio.Reader
	}

	requests := make(map[string]pendingRequest)
	for _, path := range []string{"/api/v1/queues/q/tasks", "/api/v1/flags/shop/f/guard", "/ofrep/v1/evaluate/flags"} {
		c, err := new(net.Dialer).DialContext(t.Context(), "tcp", g.HTTPAddr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		requests[path] = pendingRequest{c, bufio.NewReader(c)}
		_, _ = fmt.Fprintf(c, "POST %s HTTP/1.1\r\nHost: localhost\r\nX-API-Key: %s\r\nExpect: 100-continue\r\nConnection: close\r\nContent-Length: 2\r\n\r\n", path, key)
		if line, err := requests[path].responses.ReadString('\n'); !strings.Contains(line, "100 Continue") {
			t.Fatalf("%s: got %q, %v, want a request for the body", path, line, err)
		}
	}

	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-api-key", key)
	st, err := g.conn.NewStream(ctx, &grpc.StreamDesc{}, limitspb.Policies_ListPolicies_FullMethodName)
	if err != nil {
		t.Fatal(err)
	}

	g.wantVerdict(admitted, "DELETE /api/v1/keys/k0", g.key("admin"))
	for path, c := range requests {
		_, _ = io.WriteString(c, "{}")
		if resp, _ := io.ReadAll(c.responses); !strings.Contains(string(resp), "revoked") {
			t.Errorf("%s: got %s, want an error about the revoked key", path, resp)
		}
	}

	_ = st.SendMsg(new(emptypb.Empty)) // RecvMsg returns the error
	if err := st.RecvMsg(new(emptypb.Empty)); !strings.Contains(fmt.Sprint(err), "revoked") {
		t.Errorf("gRPC: got %v, want an error about the revoked key", err)
	}
}
