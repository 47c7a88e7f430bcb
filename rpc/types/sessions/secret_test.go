package sessions

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// Tokens must not appear in errors, logs, metrics or the state of shards.
func TestTokensDoNotLeak(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.RememberMe, req.Device = true, fields("id", "a") })
		next := mustRefresh(t, c, *m.RefreshToken)

		secrets := []string{m.Token, *m.RefreshToken, next.Token, *next.RefreshToken}
		for token := range badTokens(t, c) {
			if len(token) > 40 {
				secrets = append(secrets, token[:min(len(token), 200)])
			}
		}

		time.Sleep(time.Minute)
		var errors []string
		recordErr := func(err error) {
			if err != nil {
				errors = append(errors, err.Error())
			}
		}

		for _, token := range secrets {
			_, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: token, Ip: "192.0.2.7", Device: fields("id", "b")})
			recordErr(err)
			_, err = c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: token})
			recordErr(err)
			_, err = c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: token})
			recordErr(err)
			_, err = c.Logout(t.Context(), &pb.LogoutRequest{Token: token})
			recordErr(err)
			_, err = c.Get(t.Context(), &pb.GetSessionRequest{SessionId: token})
			recordErr(err)
			_, err = c.RevokeUser(t.Context(), &pb.RevokeUserRequest{UserId: "alice", Except: token})
			recordErr(err)
		}

		if len(errors) < 3*len(secrets) {
			t.Errorf("got %d errors, want at least %d", len(errors), 3*len(secrets))
		}

		c.ShardForKey("alice").Leaderless.Store(true) // storing the risk signal then fails, and the failure is logged
		c.sessions.activity.mark(sessions.MarkRequest{Session: keyOfSessionID(t, m.SessionId), Signal: sessions.Burst, Action: sessions.Flag})
		time.Sleep(time.Minute)
		c.ShardForKey("alice").Leaderless.Store(false)

		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
		metricsText := w.Body.String()

		c.Close()
		if !strings.Contains(c.Logs.String(), "failed to store uses of sessions") || !strings.Contains(metricsText, "holdfast_sessions_created_total") {
			t.Errorf("got logs %q, want a log line about the failed write, and the session metrics", c.Logs.String())
		}

		output := strings.Join(errors, "\n") + c.Logs.String() + metricsText
		for _, token := range secrets {
			if strings.Contains(output, token) || strings.Contains(output, token[8:40]) {
				t.Errorf("the token %s leaked", token)
			}
		}

		for _, s := range c.Shards {
			if err := s.Machine.Flush(); err != nil {
				t.Fatal(err)
			}

			for _, text := range []string{m.Token, next.Token} {
				token, err := sessiontoken.Parse(text, sessiontoken.Access, c.sessions.cluster())
				if err != nil {
					t.Fatal(err)
				}

				it, err := s.Store.View().Iter(nil, nil)
				if err != nil {
					t.Fatal(err)
				}

				for it.Next() {
					if strings.Contains(string(it.Value()), string(token.Secret[:])) {
						t.Error("a shard stores the secret of a token")
					}
				}
			}
		}
	})
}

// Stats returns the sums over all shards. Metrics are read locally, so they include a shard that does not respond.
func TestSessionsAreCounted(t *testing.T) { synctest.Test(t, sessionsAreCounted) }

func sessionsAreCounted(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for _, user := range users(20) {
		m := c.login(user)
		c.login(user, func(req *pb.CreateSessionRequest) { req.Type = "api" })
		if _, err := c.Revoke(t.Context(), &pb.RevokeSessionRequest{SessionId: m.SessionId}); err != nil {
			t.Fatal(err)
		}
	}

	stats, err := c.Stats(t.Context(), &pb.SessionStatsRequest{})
	if err != nil || stats.Active["web"] != 0 || stats.Active["api"] != 20 || stats.Created["web"] != 20 || stats.Ended["revoked"] != 20 {
		t.Errorf("got stats %v, error %v; want 20 active api sessions and 20 ended web sessions", stats, err)
	}

	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

	for _, line := range []string{`holdfast_sessions_active{shard="1",type="mobile"} 0`, `holdfast_sessions_ended_total{reason="revoked",shard="3"}`} {
		if !strings.Contains(w.Body.String(), line) {
			t.Errorf("missing metric %s", line)
		}
	}

	c.Shards[1].Leaderless.Store(true)
	w = httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

	for _, shard := range []string{"1", "2", "3"} {
		if !strings.Contains(w.Body.String(), `holdfast_sessions_active{shard="`+shard+`"`) { // they are read locally
			t.Errorf("while shard 1 does not respond: got no metrics of shard %s", shard)
		}
	}
}

// A saved session is found until it is dropped. Saving it after that must fail.
func TestSavedSessions(t *testing.T) {
	c := newTestCluster(t, paddingAEAD{})
	defer c.Close()

	hash := make([]byte, 32)
	hash[31] = 1

	expiresAt := int64(servetest.Now()) + 60_000
	var m pb.SavedSession
	for i, step := range []struct {
		method uint32
		data   string
		wantOK bool
		found  bool
	}{
		{methodFindSaved, "", true, false}, {methodSave, "one", true, false}, {methodSave, "two", true, true}, {methodFindSaved, "two", true, true},
		{methodDrop, "", true, true}, {methodDrop, "", true, false}, {methodFindSaved, "", true, false}, {methodSave, "three", false, false},
	} {
		m = pb.SavedSession{}
		r := c.frame(1, uint64(i+1), step.method, &pb.SavedSession{TokenHash: hash, ExpiresAtMs: expiresAt, Data: []byte(step.data)}, &m)
		if (r.Code == 0) != step.wantOK || m.Found != step.found || (step.method == methodFindSaved && string(m.Data) != step.data) {
			t.Errorf("step %d: got %v, %v; want %+v", i, r, &m, step)
		}
	}

	seq := uint64(8)
	for name, req := range map[string]*pb.SavedSession{
		"no hash": {ExpiresAtMs: expiresAt}, "a short hash": {TokenHash: hash[:31], ExpiresAtMs: expiresAt}, "no end": {TokenHash: hash}, "an end before all": {TokenHash: hash, ExpiresAtMs: -1},
	} {
		seq++
		if r := c.frame(1, seq, methodSave, req, &m); r.Code == 0 {
			t.Errorf("%s: saved", name)
		}
		seq++
	}

	for i := range byte(5) {
		seq++
		saved := &pb.SavedSession{TokenHash: append([]byte{1, i}, hash[2:]...), ExpiresAtMs: expiresAt, Data: []byte{i}}
		if r := c.frame(1, seq, methodSave, saved, &m); r.Code != 0 {
			t.Fatal(r)
		}
	}

	var page pb.ScanSavedResponse
	if r := c.frame(1, 0, methodScanSaved, &pb.ScanSavedRequest{Shard: 1}, &page); r.Code != 0 || len(page.Sessions) != 5 || len(page.Next) != 0 {
		t.Errorf("got %v, %v; want one page with 5 sessions", r, &page)
	}
}

// Validation latency must not depend on what is wrong with a token. Otherwise, an attacker could guess a token step by step.
func BenchmarkValidateTokens(b *testing.B) {
	c := newTestCluster(b, nil)
	defer c.Close()

	m := c.login("alice")
	valid, err := sessiontoken.Parse(m.Token, sessiontoken.Access, c.sessions.cluster())
	if err != nil {
		b.Fatal(err)
	}

	forged := valid
	near := valid
	unknown := valid
	foreign := valid
	forged.Secret[0]++
	near.Secret[31]++
	unknown.Session[20]++
	foreign.Cluster[0]++

	for _, what := range []struct{ name, token string }{
		{"valid", valid.String()}, {"forged", forged.String()}, {"forged in its last byte", near.String()},
		{"unknown session", unknown.String()}, {"foreign", foreign.String()}, {"malformed", m.Token[1:]},
	} {
		req := &pb.ValidateSessionRequest{Token: what.token}
		b.Run(what.name, func(b *testing.B) {
			for b.Loop() {
				if _, err := c.Validate(b.Context(), req); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
