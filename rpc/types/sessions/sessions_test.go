package sessions

import (
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestSessionsOverREST(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	code, created := c.REST(http.MethodPost, "/api/v1/sessions", `{"user_id": "alice", "type": "web", "device": {"name": "phone"}, "ip": "192.0.2.7",
		"remember_me": true, "idle_timeout": 600, "absolute_timeout": 3600, "attributes": {"role": "admin"}}`)
	token := text(created["token"])

	refresh := text(created["refresh_token"])
	id := text(created["session_id"])
	if code != http.StatusOK || !strings.HasPrefix(token, "hfs_") || !strings.HasPrefix(refresh, "hfr_") || !strings.HasPrefix(id, "ses_") || created["expires_at"] == nil {
		t.Fatalf("create: got %d %v", code, created)
	}

	code, valid := c.REST(http.MethodPost, "/api/v1/sessions/validate", `{"token": "`+token+`", "ip": "192.0.2.7", "device": {"name": "phone"}}`)
	session, _ := valid["session"].(map[string]any)
	if code != http.StatusOK || valid["valid"] != true || valid["reason"] != "" || session["user_id"] != "alice" || session["session_id"] != id ||
		session["idle_timeout"] != 600.0 || !maps.Equal(session["attributes"].(map[string]any), map[string]any{"role": "admin"}) {
		t.Errorf("validate: got %d %v", code, valid)
	}

	code, pair := c.REST(http.MethodPost, "/api/v1/sessions/refresh", `{"refresh_token": "`+refresh+`"}`)
	if code != http.StatusOK || pair["session_id"] != id || pair["token"] == token || pair["refresh_token"] == refresh {
		t.Errorf("refresh: got %d %v", code, pair)
	}

	code, patched := c.REST(http.MethodPatch, "/api/v1/sessions/"+id+"/attributes", `{"set": {"theme": "dark"}, "remove": ["role"]}`)
	if code != http.StatusOK || patched["version"] != 2.0 {
		t.Errorf("set attributes: got %d %v", code, patched)
	}

	if code, one := c.REST(http.MethodGet, "/api/v1/sessions/"+id, ""); code != http.StatusOK || one["ended"] != "" || one["attributes_version"] != 2.0 {
		t.Errorf("get: got %d %v", code, one)
	}
	if code, gone := c.REST(http.MethodDelete, "/api/v1/sessions/"+id, ""); code != http.StatusOK || gone["revoked"] != 1.0 {
		t.Errorf("revoke: got %d %v", code, gone)
	}

	code, valid = c.REST(http.MethodPost, "/api/v1/sessions/validate", `{"token": "`+text(pair["token"])+`"}`)
	if session, _ := valid["session"].(map[string]any); code != http.StatusOK || valid["valid"] != false || valid["reason"] != "ended" || session["ended"] != "revoked" {
		t.Errorf("validate after the session ended: got %d %v", code, valid)
	}

	code, rejection := c.REST(http.MethodPost, "/api/v1/sessions/refresh", `{"refresh_token": "`+text(pair["refresh_token"])+`"}`)
	if code != http.StatusUnauthorized || rejection["reason"] != "TOKEN_REFUSED" || rejection["retryable"] != false {
		t.Errorf("refresh after the session ended: got %d %v", code, rejection)
	}

	if code, again := c.REST(http.MethodDelete, "/api/v1/sessions/"+id, ""); code != http.StatusOK || again["revoked"] != 0.0 {
		t.Errorf("second revoke: got %d %v, want 0 ended sessions", code, again)
	}
}

func text(v any) string { s, _ := v.(string); return s }

func TestUserIDsInPathsCanHaveAnyCharacters(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for _, user := range []string{"alice", "tenant/alice", "a b", "Ü%2F?&#", "a..b", "sessions", "/"} {
		path := "/api/v1/users/" + url.PathEscape(user)
		keep := c.login(user)
		c.login(user)

		c.login(user, func(req *pb.CreateSessionRequest) { req.Login = "x" })
		if code, list := c.REST(http.MethodGet, path+"/sessions", ""); code != http.StatusOK || len(list["sessions"].([]any)) != 3 {
			t.Errorf("list %q: got %d %v, want 3 sessions", user, code, list)
		}

		for _, step := range []struct {
			query string
			ended float64
		}{{"?login=x", 1}, {"?except=" + keep.SessionId, 1}, {"", 1}, {"", 0}} {
			if code, m := c.REST(http.MethodDelete, path+"/sessions"+step.query, ""); code != http.StatusOK || m["revoked"] != step.ended {
				t.Errorf("revoke %q%s: got %d %v, want %v ended sessions", user, step.query, code, m, step.ended)
			}
		}

		if code, list := c.REST(http.MethodGet, path+"/sessions/history", ""); code != http.StatusOK || len(list["sessions"].([]any)) != 3 {
			t.Errorf("history of %q: got %d %v, want 3 sessions", user, code, list)
		}

		c.login(user)
		if m, err := pb.NewSessionsClient(c.Conn).EraseUser(t.Context(), &pb.EraseUserRequest{UserId: user}); m.GetRevoked() != 1 {
			t.Errorf("erase %q: got %v, %v, want 1 ended session", user, m, err)
		}

		if code, list := c.REST(http.MethodGet, path+"/sessions/history", ""); code != http.StatusOK || len(list["sessions"].([]any)) != 0 {
			t.Errorf("history of %q after erasing: got %d %v, want none", user, code, list)
		}
	}
}

func TestDefaultTimeoutsOfTypes(t *testing.T) {
	for kind, want := range map[string]struct{ idle, absolute, refresh time.Duration }{
		"":       {30 * time.Minute, 12 * time.Hour, 30 * day},
		"web":    {30 * time.Minute, 12 * time.Hour, 30 * day},
		"mobile": {day, 7 * day, 90 * day},
		"api":    {time.Hour, day, 30 * day},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Type, req.RememberMe = kind, true })
			begin := time.Now()
			if got := m.ExpiresAt.AsTime().Sub(begin); got != want.absolute {
				t.Errorf("%s: the access token expires after %v, want %v", kind, got, want.absolute)
			}

			if got := m.RefreshExpiresAt.AsTime().Sub(begin); got != want.refresh {
				t.Errorf("%s: the refresh token expires after %v, want %v", kind, got, want.refresh)
			}

			session := c.get(m.SessionId)
			if session.IdleTimeout != want.idle.Seconds() || session.ExpiresAt.AsTime().Sub(begin) != want.idle || (kind != "" && session.Type != kind) {
				t.Errorf("%s: got session %v, want idle timeout %v", kind, session, want.idle)
			}

			time.Sleep(want.idle - 2*time.Minute)
			if reason := c.invalidReason(m.Token); reason != "" {
				t.Errorf("%s, before the idle timeout: got reason %s, want none", kind, reason)
			}

			time.Sleep(4 * time.Minute)
			if reason := c.invalidReason(m.Token); reason != "" {
				t.Errorf("%s, soon after a use: got reason %s, want none", kind, reason)
			}

			time.Sleep(want.idle)
			if reason := c.invalidReason(m.Token); reason != "idle" {
				t.Errorf("%s, after the idle timeout: got reason %q, want idle", kind, reason)
			}
			if m.RefreshToken == nil || mustRefresh(t, c, *m.RefreshToken) == nil {
				t.Errorf("%s: the refresh token is invalid after the idle timeout", kind)
			}
		})
	}
}

func mustRefresh(t *testing.T, c *testCluster, token string) *pb.SessionTokens {
	t.Helper()
	m, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: token})
	if err != nil {
		t.Errorf("refresh: %v", err)
	}
	return m
}

func TestLoginOverridesTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		m := c.login("alice", func(req *pb.CreateSessionRequest) {
			req.IdleTimeout, req.AbsoluteTimeout, req.RefreshTimeout, req.RememberMe = proto.Float64(0), proto.Float64(90.5), proto.Float64(1000), true
		})

		begin := time.Now()
		if a, r := m.ExpiresAt.AsTime().Sub(begin), m.RefreshExpiresAt.AsTime().Sub(begin); a != 90500*time.Millisecond || r != 1000*time.Second {
			t.Errorf("got timeouts %v and %v, want 90.5s and 1000s", a, r)
		}

		time.Sleep(90 * time.Second)
		if reason := c.invalidReason(m.Token); reason != "" {
			t.Errorf("unused without an idle timeout: got reason %s, want none", reason)
		}

		time.Sleep(time.Second)
		if reason := c.invalidReason(m.Token); reason != "expired" {
			t.Errorf("after the absolute timeout: got reason %q, want expired", reason)
		}
	})
}

// When a user has the maximum number of sessions or devices, a login is rejected or evicts the oldest session.
func TestPerUserSessionAndDeviceLimits(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	two := func(req *pb.CreateSessionRequest) { req.MaxSessions = proto.Uint32(2) }
	evict := func(req *pb.CreateSessionRequest) { req.OnLimit = "evict_oldest" }
	first := c.login("alice", two)

	second := c.login("alice", two)
	if _, err := c.Create(t.Context(), &pb.CreateSessionRequest{UserId: "alice", MaxSessions: proto.Uint32(2)}); serve.KindOf(err) != serve.Exhausted {
		t.Errorf("third session: got error %v, want EXHAUSTED", err)
	}

	third := c.login("alice", two, evict)
	if third.Evicted != 1 || c.invalidReason(first.Token) != "ended" || c.invalidReason(second.Token) != "" || c.get(first.SessionId).Ended != "evicted" {
		t.Errorf("third session with eviction: got %d ended sessions and the first one %v, want only that ended", third.Evicted, c.get(first.SessionId))
	}

	one := func(name string) func(*pb.CreateSessionRequest) {
		return func(req *pb.CreateSessionRequest) {
			req.MaxDevices, req.Device = proto.Uint32(1), fields("id", name)
		}
	}

	a := c.login("bob", one("a"))
	c.login("bob", one("a"))
	if b := c.login("bob", one("b"), evict); b.Evicted != 2 || c.invalidReason(a.Token) != "ended" {
		t.Errorf("second device with eviction: got %d ended sessions, want 2", b.Evicted)
	}

	list, err := c.List(t.Context(), &pb.ListSessionsRequest{UserId: "alice"})
	if ids := idsOf(list); err != nil || !slices.Equal(ids, []string{second.SessionId, third.SessionId}) {
		t.Errorf("got sessions %v, error %v; want the second and the third", ids, err)
	}
}

func idsOf(list *pb.ListSessionsResponse) (ids []string) {
	for _, s := range list.GetSessions() {
		ids = append(ids, s.SessionId)
	}
	return ids
}

// A refresh token can be reused within the grace period, to allow for concurrent requests. Reuse after that revokes the session.
func TestReusedRefreshTokenEndsSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		first := c.login("alice", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
		second := mustRefresh(t, c, *first.RefreshToken)
		raced := mustRefresh(t, c, *first.RefreshToken)
		if c.invalidReason(second.Token) != "" || c.invalidReason(raced.Token) != "" {
			t.Error("concurrent requests did not both get valid tokens")
		}

		time.Sleep(11 * time.Second)
		if c.invalidReason(first.Token) != "rotated" {
			t.Errorf("old access token: got reason %q, want rotated", c.invalidReason(first.Token))
		}

		_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: *first.RefreshToken})
		if serve.KindOf(err) != serve.TokenRejected || !strings.Contains(err.Error(), "refresh_reuse") {
			t.Errorf("reused refresh token: got error %v, want TOKEN_REFUSED with refresh_reuse", err)
		}
		if c.invalidReason(second.Token) == "" || c.invalidReason(raced.Token) == "" || c.get(first.SessionId).Ended != "refresh_reuse" {
			t.Errorf("after the reuse: got reason %q and session %v, want it ended", c.invalidReason(second.Token), c.get(first.SessionId))
		}
	})
}

// A logout revokes the token's session, all sessions with the same login, or all of the user's sessions.
func TestLogout(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	sso := func(req *pb.CreateSessionRequest) { req.Login = "sso" }
	a := c.login("alice", sso)
	b := c.login("alice", sso)

	other := c.login("alice")
	last := c.login("alice", sso)
	for i, step := range []struct {
		req     *pb.LogoutRequest
		revoked uint32
	}{
		{&pb.LogoutRequest{Token: a.Token}, 1}, {&pb.LogoutRequest{Token: a.Token}, 0}, {&pb.LogoutRequest{Token: b.Token, WholeLogin: true}, 2},
		{&pb.LogoutRequest{Token: other.Token, Everywhere: true}, 1}, {&pb.LogoutRequest{Token: last.Token, Everywhere: true}, 0},
	} {
		if m, err := c.Logout(t.Context(), step.req); err != nil || m.Revoked != step.revoked {
			t.Errorf("step %d: got %v, error %v; want %d ended sessions", i, m, err, step.revoked)
		}
	}

	if e := c.get(a.SessionId).Ended; e != "logged_out" {
		t.Errorf("got reason %q, want logged_out", e)
	}
}

// fields builds a Struct from alternating names and values.
func fields(pairs ...any) *structpb.Struct {
	m := make(map[string]any)
	for i := 0; i < len(pairs); i += 2 {
		m[pairs[i].(string)] = pairs[i+1]
	}

	s, err := structpb.NewStruct(m)
	if err != nil {
		panic(err)
	}
	return s
}
