package keys

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// fakeSessionStore is an in-memory sessionStore that never extends idle timeouts.
type fakeSessionStore struct {
	down  atomic.Bool
	reads atomic.Int64
	mu    sync.Mutex
	list  []*sessionspb.HeldSession
}

func (s *fakeSessionStore) CreateOwn(_ context.Context, profile []byte, idle, maxLifetime time.Duration) error {
	if maxLifetime != 12*time.Hour {
		return fmt.Errorf("got an absolute timeout of %v, want 12 hours", maxLifetime)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = append(s.list, &sessionspb.HeldSession{Profile: profile, CreatedAtMs: time.Now().UnixMilli(), ExpiresAtMs: time.Now().Add(idle).UnixMilli()})
	return nil
}

func (s *fakeSessionStore) ListOwn(ctx context.Context) ([]*sessionspb.HeldSession, error) {
	if s.reads.Add(1); s.down.Load() {
		<-ctx.Done()
		return nil, fsm.ErrNotLeader
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.list), nil
}

func (*fakeSessionStore) TouchOwn(*sessionspb.HeldSession) {}

func (s *fakeSessionStore) EndOwn(_ context.Context, h *sessionspb.HeldSession) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(s.list, func(other *sessionspb.HeldSession) bool { return other == h })
	return nil
}

// withLogins runs a test with two nodes. Only b receives the broadcasts that announce changed logins.
func withLogins(t *testing.T, test func(t *testing.T, a, b *testNode, s *fakeSessionStore)) {
	synctest.Test(t, func(t *testing.T) {
		a := start(t, Options{})
		s := new(fakeSessionStore)
		b := a.addNode(Options{})
		a.logins.sessions.Store(new(sessionStore(s)))
		b.logins.sessions.Store(new(sessionStore(s)))
		test(t, a, b, s)
	})
}

func (m *testNode) consoleLogin(key string) string {
	m.t.Helper()
	token, err := m.logins.WithKey(m.t.Context(), key, Browser{})
	want(m.t, "log in", err, ok)
	return token
}

func (m *testNode) checkLogin(what, token string, use Use, kind serve.Kind) *Viewer {
	m.t.Helper()
	v, err := m.logins.Check(m.t.Context(), token, use)
	want(m.t, what, err, kind)
	return v
}

func TestLoginAndLogoutApplyToAllNodes(t *testing.T) {
	withLogins(t, func(t *testing.T, a, b *testNode, s *fakeSessionStore) {
		key := a.key("ann", "read")
		token := b.consoleLogin(key)
		if stored := s.list[0].Profile; bytes.Contains(stored, []byte(token)) || bytes.Contains(stored, []byte(key)) {
			t.Errorf("the stored session contains a secret: %q", stored)
		}
		a.login("the token as a credential", token, serve.Unauthenticated)
		notNotified := a.checkLogin("on another node", token, View, ok)
		notified := b.checkLogin("on its node", token, View, ok)
		want(t, "log out", errOf(b.logins.end(access.With(t.Context(), notified.Principal), &pb.EndLoginRequest{Id: notified.Login})), ok)
		equal(t, "valid after the announcement", notified.Valid(), false)
		time.Sleep(loginReloadInterval)
		notNotified.Valid()
		synctest.Wait()
		equal(t, "valid without the announcement", notNotified.Valid(), false)

		token = b.consoleLogin(key)
		want(t, "end", errOf(b.logins.end(b.root(), &pb.EndLoginRequest{Id: a.checkLogin("again", token, View, ok).Login})), ok)
		a.checkLogin("a change without the announcement", token, Change, serve.Unauthenticated)
	})
}

func TestLoginIsRevokedWithItsAPIKeySecret(t *testing.T) {
	for name, end := range map[string]func(*testNode) error{
		"expired": func(*testNode) error { time.Sleep(time.Minute); return nil },
		"rotated": func(m *testNode) error {
			return errOf(m.RotateKey(m.root(), &pb.RotateKeyRequest{Name: "ann", Overlap: new(0.0)}))
		},
		"revoked and created again": func(m *testNode) error {
			defer m.key("ann", "admin")
			return m.revoke(&pb.RevokeKeyRequest{Name: "ann"})
		},
	} {
		withLogins(t, func(t *testing.T, a, b *testNode, _ *fakeSessionStore) {
			token := a.consoleLogin(a.create(&pb.CreateKeyRequest{Name: "ann", Grants: []string{"read"}, ExpiresAt: in(time.Minute)}))
			v := b.checkLogin("before", token, View, ok)
			want(t, name, end(a), ok)
			equal(t, name, v.Valid(), false)
			b.checkLogin(name, token, View, serve.Unauthenticated)
		})
	}
}

func TestLoginSurvivesShardOutageUntilExpiry(t *testing.T) {
	withLogins(t, func(t *testing.T, a, b *testNode, s *fakeSessionStore) {
		token := a.consoleLogin(a.key("ann", "read"))
		s.down.Store(true)
		time.Sleep(time.Minute)

		began := time.Now()
		b.checkLogin("a view", token, View, ok)
		equal(t, "its delay", time.Since(began), viewReloadTimeout)
		b.checkLogin("a change", token, Change, ok)
		b.checkLogin("an unknown token", "x", View, serve.Unavailable)
		time.Sleep(loginIdleTimeout)
		b.checkLogin("after the idle timeout", token, View, serve.Unavailable)
	})
}

func TestReloadsForUnknownTokensAreCoalesced(t *testing.T) {
	withLogins(t, func(t *testing.T, a, _ *testNode, s *fakeSessionStore) {
		var unauthenticated sync.WaitGroup
		for i := range 100 {
			unauthenticated.Go(func() {
				equal(t, "error", serve.KindOf(errOf(a.logins.Check(t.Context(), fmt.Sprint(i), View))), serve.Unauthenticated)
			})
		}
		unauthenticated.Wait()

		if n := s.reads.Load(); n > 2 {
			t.Errorf("got %d reads, want at most 2", n)
		}
	})
}

func TestPrincipalEvictsOnlyItsOwnLogins(t *testing.T) {
	withLogins(t, func(t *testing.T, _, m *testNode, s *fakeSessionStore) {
		other := m.consoleLogin(m.key("bob", "read"))
		key := m.key("ann", "read")
		first := m.consoleLogin(key)

		for range maxLoginsPerPrincipal {
			m.consoleLogin(key)
		}

		m.checkLogin("the oldest", first, View, serve.Unauthenticated)
		m.checkLogin("another principal", other, View, ok)
		equal(t, "sessions", len(s.list), maxLoginsPerPrincipal+1)
	})
}

func TestManagingOtherUsersLoginsRequiresTheirGrants(t *testing.T) {
	withLogins(t, func(t *testing.T, m, _ *testNode, _ *fakeSessionStore) {
		req := &pb.EndLoginRequest{Id: m.checkLogin("ann", m.consoleLogin(m.key("ann", "write:flags")), View, ok).Login}
		for _, c := range []struct {
			grants []string
			listed int
			end    serve.Kind
		}{
			{[]string{"admin:sessions", "admin:flags"}, 0, serve.PermissionDenied},
			{[]string{"read"}, 1, serve.PermissionDenied},
			{[]string{"admin:keys"}, 0, serve.NotFound},
			{[]string{"admin:keys", "read:flags"}, 1, serve.PermissionDenied},
			{[]string{"admin:keys", "write:flags"}, 1, ok},
		} {
			ctx := access.With(t.Context(), servetest.Principal(t, "key:bob", c.grants...))
			list, err := m.logins.list(ctx, nil)
			want(t, "list", err, ok)
			equal(t, fmt.Sprint("listed for ", c.grants), len(list.Logins), c.listed)
			want(t, fmt.Sprint("end with ", c.grants), errOf(m.logins.end(ctx, req)), c.end)
		}
	})
}
