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

// member is the service on one of several nodes that share the catalog of a cluster.
type member struct {
	*servetest.Cluster
	*service
	t *testing.T

	noTopology, joining, cutOff, lagging, loseResponse atomic.Bool
	syncs, commands, leaderCalls                       atomic.Int64
	lastCommand                                        atomic.Pointer[fsm.Call]
}

func start(t *testing.T, o Options) *member {
	t.Helper()
	c := servetest.New(t, nil)
	t.Cleanup(c.Close)
	return (&member{Cluster: c, t: t}).another(o)
}

func (m *member) another(o Options) *member {
	m.t.Helper()
	other := &member{Cluster: m.Cluster, t: m.t}
	types := serve.Types{{Area: access.Limits}, {Area: access.Sessions}, {Area: access.Links}, {Area: access.Flags}, {Area: access.Queues}}
	s, err := open(serve.Env{Types: types, Table: new(serve.Table), Node: other, Log: slog.New(slog.DiscardHandler)}, o)
	want(m.t, "open", err, ok)
	m.t.Cleanup(s.Close)
	other.service = s.Engine.(*service)
	return other
}

func (m *member) CatalogStatus() (complete, led bool) { return !m.joining.Load(), !m.cutOff.Load() }

func (m *member) Topology() *catalog.Topology {
	if m.noTopology.Load() {
		return nil
	}
	return m.Map
}

func (m *member) SyncCatalog() error {
	m.syncs.Add(1)
	return nil
}

func (m *member) WatchCatalog(f func()) (stop func()) {
	return m.Cluster.WatchCatalog(func() {
		if !m.cutOff.Load() && !m.lagging.Load() {
			f()
		}
	})
}

func (m *member) AskLeader(ctx context.Context, _ uint32, _ string, _ []byte, _ bool) ([]byte, error) {
	m.leaderCalls.Add(1)
	if m.cutOff.Load() {
		<-ctx.Done()
		return nil, fsm.ErrNotLeader
	}

	revision, err := catalog.SettingsRevision(catalog.View(m.CatalogView()), kind)
	return binary.AppendUvarint(nil, revision), err
}

func (m *member) Catalog(ctx context.Context, call fsm.Call) ([]byte, error) {
	time.Sleep(time.Millisecond) // so that concurrent changes are planned from the same version
	m.commands.Add(1)
	m.lastCommand.Store(&call)

	body, err := m.Cluster.Catalog(ctx, call)
	if m.loseResponse.Swap(false) {
		return nil, fsm.ErrOutcomeUnknown
	}
	return body, err
}

func (m *member) root() context.Context {
	return access.With(m.t.Context(), access.Unrestricted(access.LocalName))
}

func (m *member) create(q *pb.CreateKeyRequest) string {
	m.t.Helper()
	key, err := m.CreateKey(m.root(), q)
	want(m.t, "create "+q.Name, err, ok)
	return key.Secret
}

func (m *member) key(name string, grants ...string) string {
	m.t.Helper()
	return m.create(&pb.CreateKeyRequest{Name: name, Grants: grants})
}

func (m *member) revoke(q *pb.RevokeKeyRequest) error { return errOf(m.RevokeKey(m.root(), q)) }

// login checks the response to a token.
func (m *member) login(what, token string, kind serve.Kind) *access.Principal {
	m.t.Helper()
	p, err := m.authenticate(m.t.Context(), access.Credential{Token: token, Addr: netip.MustParseAddr("192.0.2.1")})
	want(m.t, what, err, kind)
	return p
}

// ok is the kind of a nil error.
var ok serve.Kind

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

func in(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(time.Now().Add(d)) }
