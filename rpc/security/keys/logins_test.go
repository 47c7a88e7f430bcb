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

// shard keeps sessions that are never extended.
type shard struct {
	down  atomic.Bool
	reads atomic.Int64
	mu    sync.Mutex
	list  []*sessionspb.HeldSession
}

func (s *shard) CreateOwn(_ context.Context, profile []byte, idle, life time.Duration) error {
	if life != 12*time.Hour {
		return fmt.Errorf("got an absolute timeout of %v, want 12 hours", life)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = append(s.list, &sessionspb.HeldSession{Profile: profile, CreatedAtMs: time.Now().UnixMilli(), ExpiresAtMs: time.Now().Add(idle).UnixMilli()})
	return nil
}

func (s *shard) ListOwn(ctx context.Context) ([]*sessionspb.HeldSession, error) {
	if s.reads.Add(1); s.down.Load() {
		<-ctx.Done()
		return nil, fsm.ErrNotLeader
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.list), nil
}

func (*shard) TouchOwn(*sessionspb.HeldSession) {}

func (s *shard) EndOwn(_ context.Context, h *sessionspb.HeldSession) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(s.list, func(other *sessionspb.HeldSession) bool { return other == h })
	return nil
}

// withLogins runs a test with two nodes. Only b gets announcements.
func withLogins(t *testing.T, test func(t *testing.T, a, b *member, s *shard)) {
	synctest.Test(t, func(t *testing.T) {
		a := start(t, Options{})
		s := new(shard)
		b := a.another(Options{})
		a.logins.sessions.Store(new(ownSessions(s)))
		b.logins.sessions.Store(new(ownSessions(s)))
		test(t, a, b, s)
	})
}

func (m *member) enter(key string) string {
	m.t.Helper()
	token, err := m.logins.WithKey(m.t.Context(), key, Browser{})
	want(m.t, "log in", err, ok)
	return token
}

func (m *member) viewer(what, token string, use Use, kind serve.Kind) *Viewer {
	m.t.Helper()
	v, err := m.logins.Check(m.t.Context(), token, use)
	want(m.t, what, err, kind)
	return v
}

func TestALoginBeginsAndEndsOnAllNodes(t *testing.T) {
	withLogins(t, func(t *testing.T, a, b *member, s *shard) {
		key := a.key("ann", "read")
		token := b.enter(key)
		if stored := s.list[0].Profile; bytes.Contains(stored, []byte(token)) || bytes.Contains(stored, []byte(key)) {
			t.Errorf("the session has a secret: %q", stored)
		}
		a.login("the token as a credential", token, serve.Unauthenticated)
		missed := a.viewer("on another node", token, View, ok)
		told := b.viewer("on its node", token, View, ok)
		want(t, "log out", errOf(b.logins.end(access.With(t.Context(), told.Principal), &pb.EndLoginRequest{Id: told.Login})), ok)
		equal(t, "valid after the announcement", told.Valid(), false)
		time.Sleep(loginInterval)
		missed.Valid()
		synctest.Wait()
		equal(t, "valid without the announcement", missed.Valid(), false)

		token = b.enter(key)
		want(t, "end", errOf(b.logins.end(b.root(), &pb.EndLoginRequest{Id: a.viewer("again", token, View, ok).Login})), ok)
		a.viewer("a change without the announcement", token, Change, serve.Unauthenticated)
	})
}

func TestALoginEndsWithItsSecret(t *testing.T) {
	for name, end := range map[string]func(*member) error{
		"expired": func(*member) error { time.Sleep(time.Minute); return nil },
		"rotated": func(m *member) error {
			return errOf(m.RotateKey(m.root(), &pb.RotateKeyRequest{Name: "ann", Overlap: new(0.0)}))
		},
		"revoked and created again": func(m *member) error {
			defer m.key("ann", "admin")
			return m.revoke(&pb.RevokeKeyRequest{Name: "ann"})
		},
	} {
		withLogins(t, func(t *testing.T, a, b *member, _ *shard) {
			token := a.enter(a.create(&pb.CreateKeyRequest{Name: "ann", Grants: []string{"read"}, ExpiresAt: in(time.Minute)}))
			v := b.viewer("before", token, View, ok)
			want(t, name, end(a), ok)
			equal(t, name, v.Valid(), false)
			b.viewer(name, token, View, serve.Unauthenticated)
		})
	}
}

func TestALoginOutlastsAnOutageOfItsShardUntilItExpires(t *testing.T) {
	withLogins(t, func(t *testing.T, a, b *member, s *shard) {
		token := a.enter(a.key("ann", "read"))
		s.down.Store(true)
		time.Sleep(time.Minute)

		began := time.Now()
		b.viewer("a view", token, View, ok)
		equal(t, "its delay", time.Since(began), viewWait)
		b.viewer("a change", token, Change, ok)
		b.viewer("an unknown token", "x", View, serve.Unavailable)
		time.Sleep(loginIdle)
		b.viewer("after the idle timeout", token, View, serve.Unavailable)
	})
}

func TestUnknownTokensShareTheirReads(t *testing.T) {
	withLogins(t, func(t *testing.T, a, _ *member, s *shard) {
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

func TestAPrincipalDisplacesOnlyItsOwnLogins(t *testing.T) {
	withLogins(t, func(t *testing.T, _, m *member, s *shard) {
		other := m.enter(m.key("bob", "read"))
		key := m.key("ann", "read")
		first := m.enter(key)

		for range maxLogins {
			m.enter(key)
		}

		m.viewer("the oldest", first, View, serve.Unauthenticated)
		m.viewer("another principal", other, View, ok)
		equal(t, "sessions", len(s.list), maxLogins+1)
	})
}

func TestOtherLoginsNeedTheirGrants(t *testing.T) {
	withLogins(t, func(t *testing.T, m, _ *member, _ *shard) {
		q := &pb.EndLoginRequest{Id: m.viewer("ann", m.enter(m.key("ann", "write:flags")), View, ok).Login}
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
			want(t, fmt.Sprint("end with ", c.grants), errOf(m.logins.end(ctx, q)), c.end)
		}
	})
}
