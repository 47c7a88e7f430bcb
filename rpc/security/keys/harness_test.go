package keys

import (
	"cmp"
	"context"
	"encoding/binary"
	"log/slog"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// testNode is the keys service on one of several nodes that share the catalog of a cluster.
type testNode struct {
	*servetest.Cluster
	*service
	t *testing.T

	// The booleans inject faults. In order, the node has no topology, has an incomplete catalog, cannot reach the leader, misses catalog
	// updates, or loses the response to its next catalog command. The remaining fields record the node's calls.
	noTopology, joining, cutOff, lagging, loseResponse atomic.Bool
	syncs, commands, leaderCalls                       atomic.Int64
	lastCommand                                        atomic.Pointer[fsm.Call]
}

func start(t *testing.T, o Options) *testNode {
	t.Helper()
	c := servetest.New(t, nil)
	t.Cleanup(c.Close)
	return (&testNode{Cluster: c, t: t}).addNode(o)
}

// addNode starts the service on a new node of the same cluster. Tests also use it to simulate a restart.
func (m *testNode) addNode(o Options) *testNode {
	m.t.Helper()
	other := &testNode{Cluster: m.Cluster, t: m.t}
	types := serve.Types{{Area: access.Limits}, {Area: access.Sessions}, {Area: access.Links}, {Area: access.Flags}, {Area: access.Queues}}
	table := new(serve.Table)
	s, err := open(serve.Env{Types: types, Table: table, Node: other, Log: slog.New(slog.DiscardHandler)}, o)
	want(m.t, "open", err, ok)
	m.t.Cleanup(table.Close)
	other.service = s.Engine.(*service)
	return other
}

func (m *testNode) CatalogStatus() (complete, led bool) { return !m.joining.Load(), !m.cutOff.Load() }

func (m *testNode) Topology() *catalog.Topology {
	if m.noTopology.Load() {
		return nil
	}
	return m.InitialTopology
}

func (m *testNode) SyncCatalog() error {
	m.syncs.Add(1)
	return nil
}

func (m *testNode) WatchCatalog(f func()) (stop func()) {
	return m.Cluster.WatchCatalog(func() {
		if !m.cutOff.Load() && !m.lagging.Load() {
			f()
		}
	})
}

func (m *testNode) CallLeader(ctx context.Context, _ uint32, _ string, _ []byte, _ bool) ([]byte, error) {
	m.leaderCalls.Add(1)
	if m.cutOff.Load() {
		<-ctx.Done()
		return nil, fsm.ErrNotLeader
	}

	revision, err := catalog.SettingsRevision(catalog.View(m.CatalogView()), kind)
	return binary.AppendUvarint(nil, revision), err
}

func (m *testNode) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if calls[0].Type != catalog.TypeID {
		return m.Cluster.Do(ctx, group, calls)
	}

	time.Sleep(time.Millisecond) // lets concurrent changes be planned from the same snapshot
	m.commands.Add(1)
	m.lastCommand.Store(&calls[0])

	out, err := m.Cluster.Do(ctx, group, calls)
	if m.loseResponse.Swap(false) {
		return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
	}
	return out, err
}

// root returns a context with an unrestricted principal.
func (m *testNode) root() context.Context {
	return access.With(m.t.Context(), access.Unrestricted(access.LocalName))
}

// create creates a key as an administrator and returns its secret.
func (m *testNode) create(req *pb.CreateKeyRequest) string {
	m.t.Helper()
	key, err := m.CreateKey(m.root(), req)
	want(m.t, "create "+req.Name, err, ok)
	return key.Secret
}

func (m *testNode) key(name string, grants ...string) string {
	m.t.Helper()
	return m.create(&pb.CreateKeyRequest{Name: name, Grants: grants})
}

func (m *testNode) revoke(req *pb.RevokeKeyRequest) error { return errOf(m.RevokeKey(m.root(), req)) }

// login authenticates with token and requires the given error kind. what labels the step in failure messages.
func (m *testNode) login(what, token string, kind serve.Kind) *access.Principal {
	m.t.Helper()
	p, err := m.authenticate(m.t.Context(), access.Credential{Token: token, Addr: netip.MustParseAddr("192.0.2.1")})
	want(m.t, what, err, kind)
	return p
}

// ok is the kind of a nil error.
var ok serve.Kind

// want fails the test unless err has the given kind.
func want(t *testing.T, what string, err error, kind serve.Kind) {
	t.Helper()
	if (err == nil) != (kind == ok) || (err != nil && serve.KindOf(err) != kind) {
		t.Fatalf("%s: got the error %v, want %s", what, err, cmp.Or(kind.Reason, "none"))
	}
}

func equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

func errOf[T any](_ T, err error) error { return err }

// in returns the time d from now.
func in(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(time.Now().Add(d)) }
