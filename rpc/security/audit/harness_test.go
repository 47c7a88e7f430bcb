package audit_test

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor"
	"github.com/holdfastdb/holdfast/rpc/security/audit"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// testCluster is a cluster with all data types and two administrators.
type testCluster struct {
	*servetest.Cluster
	t        *testing.T
	ann, bob servetest.Client
	// writesLeft is how many more catalog writes by the audit service succeed.
	writesLeft atomic.Int64
	// afterNextQuery is called once, after the audit service's next query.
	afterNextQuery func()
}

const unlimited = 1 << 40

// faultyNode injects write failures and interleaved changes into the audit service.
type faultyNode struct {
	serve.Node
	w *testCluster
}

func (n faultyNode) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if f := n.w.afterNextQuery; f != nil {
		n.w.afterNextQuery = nil
		defer f()
	}
	return n.Node.Query(ctx, group, calls)
}

func (n faultyNode) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if n.w.writesLeft.Add(-1) < 0 {
		return fsm.FrameOutcome{}, fsm.ErrNotLeader
	}
	return n.Node.Do(ctx, group, calls)
}

func run(t *testing.T, test func(*testing.T, *testCluster)) {
	synctest.Test(t, func(t *testing.T) {
		w, types := &testCluster{t: t}, append(slices.Clone(all.Types), monitor.Type(monitor.Options{}, monitor.Sources{}))
		w.writesLeft.Store(unlimited)

		i := slices.IndexFunc(types, func(x serve.Type) bool { return x.Catalog.ID == audit.Type.Catalog.ID })
		types[i].Open = func(env serve.Env) (*serve.Service, error) {
			env.Node = faultyNode{env.Node, w}
			return audit.Type.Open(env)
		}

		w.Cluster = servetest.New(t, nil, types...)
		defer w.Close()
		w.ann, w.bob = w.as("ann", "admin"), w.as("bob", "admin")
		test(t, w)
	})
}

func (w *testCluster) as(name string, grants ...string) servetest.Client {
	return w.As(servetest.Principal(w.t, name, grants...))
}

// expect sends "METHOD PATH [BODY]" and checks that it fails with the given reason, or succeeds if reason is empty.
func (w *testCluster) expect(c servetest.Client, reason, line string) map[string]any {
	w.t.Helper()
	parts := append(strings.SplitN(line, " ", 3), "")

	status, resp := c.REST(parts[0], "/api/v1/"+parts[1], parts[2])
	if failed := status >= 400; failed != (reason != "") || (failed && resp["reason"] != reason) {
		w.t.Fatalf("%s: got %d %v, want the reason %q", line, status, resp, reason)
	}
	return resp
}

// do sends each request as ann, requires success and returns the last response.
func (w *testCluster) do(lines ...string) (last map[string]any) {
	w.t.Helper()
	for _, line := range lines {
		last = w.expect(w.ann, "", line)
	}
	return last
}

// records returns all pages of audit records that match req.
func (w *testCluster) records(req *pb.ListRecordsRequest) (list []*pb.AuditRecord) {
	w.t.Helper()
	for {
		page, err := pb.NewAuditClient(w.Conn).ListRecords(w.t.Context(), req)
		if err != nil {
			w.t.Fatal(err)
		}
		if list, req.PageToken = append(list, page.Records...), page.NextPageToken; req.PageToken == "" {
			return list
		}
	}
}

// flag returns a JSON flag definition with the given default variant and extra fields.
func flag(variant string, fields ...string) string {
	return `{"state":"ENABLED","variants":{"on":true,"off":false},"offVariant":"off",` + strings.Join(append(fields, `"defaultVariant":"`+variant+`"}`), ",")
}

const (
	createPolicy = `POST policies {"name":"api","rate_limit":10,"time_window":60}`
	importEnvoy  = `POST policies:importEnvoy {"yaml":"domain: edge\ndescriptors:\n- key: a\n  rate_limit:\n    unit: second\n    requests_per_unit: 5\n"}`
)
