package sessions

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/api/pb/options"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// refreshFamily returns the family secret of a refresh token, which all refresh tokens of a session share.
func refreshFamily(t *testing.T, c *testCluster, token string) sessiontoken.Secret {
	t.Helper()
	p, err := sessiontoken.Parse(token, sessiontoken.Refresh, c.sessions.cluster())
	if err != nil {
		t.Fatal(err)
	}
	return p.Family
}

// Each retry returns different tokens. All of them are valid, because the first response may have arrived.
func TestRetriedLoginReturnsSameSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		s := c.ShardForKey("alice")
		login := &pb.CreateSessionRequest{UserId: "alice", RememberMe: true}
		var created [3]pb.SessionTokens
		for i := range created {
			if r := c.frame(s.ID, 1, methodCreateSession, login, &created[i]); r.Code != 0 {
				t.Fatal(r)
			}
			if created[i].SessionId != created[0].SessionId || c.invalidReason(created[i].Token) != "" || refreshFamily(t, c, *created[i].RefreshToken) != refreshFamily(t, c, *created[0].RefreshToken) {
				t.Errorf("response %d: got reason %q, or another session or family", i, c.invalidReason(created[i].Token))
			}
			if !proto.Equal(created[i].ExpiresAt, created[0].ExpiresAt) || !proto.Equal(created[i].RefreshExpiresAt, created[0].RefreshExpiresAt) {
				t.Errorf("response %d: got expiry %v and %v, want %v and %v", i, created[i].ExpiresAt, created[i].RefreshExpiresAt, created[0].ExpiresAt, created[0].RefreshExpiresAt)
			}
		}

		if created[0].Token == created[1].Token || c.invalidReason(created[0].Token) != "" {
			t.Error("the second response has the same token as the first, or the first token is invalid")
		}
		if list, err := c.List(t.Context(), &pb.ListSessionsRequest{UserId: "alice"}); err != nil || len(list.Sessions) != 1 {
			t.Errorf("got %d sessions, error %v; want 1", len(list.GetSessions()), err)
		}

		var other pb.SessionTokens
		if r := c.frame(s.ID, 2, methodCreateSession, login, &other); r.Code != 0 || refreshFamily(t, c, *other.RefreshToken) == refreshFamily(t, c, *created[0].RefreshToken) {
			t.Errorf("another login: got %v, want a new family", r)
		}

		time.Sleep(time.Millisecond)
		mustRefresh(t, c, *created[2].RefreshToken)
		if r := c.frame(s.ID, 1, methodCreateSession, login, &other); codes.Code(r.Code) != serve.Conflict.Code {
			t.Errorf("retry after the refresh token was exchanged: got %v, want CONFLICT", r)
		}
	})
}

// Tokens are never stored, so a repeated login gets new ones. After a rotation that is impossible, but the outcome is still known.
func TestRepeatedLoginAfterRotationIsConflict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		login := func() (int, map[string]any) {
			return c.REST("POST", "/api/v1/sessions", `{"user_id":"alice"}`, options.HeaderKey, "k")
		}

		_, first := login()
		_, again := login()
		if again["session_id"] != first["session_id"] || again["token"] == first["token"] {
			t.Fatalf("got %v and %v, want one session with two tokens", first, again)
		}

		time.Sleep(time.Millisecond)
		if status, resp := c.REST("POST", "/api/v1/sessions/rotate", `{"token":"`+first["token"].(string)+`"}`); status != 200 {
			t.Fatal(resp)
		}
		if status, resp := login(); status != 409 {
			t.Errorf("got %d %v, want 409", status, resp)
		}
	})
}

// The login was executed before the policy was changed, so the error must not say that it had no effect.
func TestRetriedLoginUnderStricterPolicyHasUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		s := c.ShardForKey("alice")
		login := &pb.CreateSessionRequest{UserId: "alice"}
		one := uint32(1)
		if r := c.frame(s.ID, 1, methodCreateSession, login, &pb.SessionTokens{}); r.Code != 0 {
			t.Fatal(r)
		}

		if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", MaxDevices: &one}); err != nil {
			t.Fatal(err)
		}
		if r := c.frame(s.ID, 1, methodCreateSession, login, &pb.SessionTokens{}); codes.Code(r.Code) != serve.OutcomeUnknown.Code {
			t.Errorf("retry: got %v, want OUTCOME_UNKNOWN", r)
		}
		if r := c.frame(s.ID, 2, methodCreateSession, login, &pb.SessionTokens{}); codes.Code(r.Code) != codes.InvalidArgument {
			t.Errorf("new login: got %v, want INVALID", r)
		}
	})
}

func TestLoginRepeatedWithKeyUnderStricterPolicyReturnsSameSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		login := func(key string) (int, map[string]any) {
			return c.REST("POST", "/api/v1/sessions", `{"user_id":"alice"}`, options.HeaderKey, key)
		}

		_, first := login("k")
		if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", MaxDevices: new(uint32(1))}); err != nil {
			t.Fatal(err)
		}

		_, again := login("k")
		if token, _ := again["token"].(string); again["session_id"] != first["session_id"] || c.invalidReason(token) != "" {
			t.Errorf("retry: got %v, want a valid token for the session of %v", again, first)
		}
		if status, resp := login("other"); status != 400 {
			t.Errorf("new login: got %d %v, want 400", status, resp)
		}
	})
}

// A rejected login had no effect. If the same frame is sent again, the login still fails, even if the policy would now accept it.
func TestRejectedLoginMustBeSentInNewFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		s := c.ShardForKey("alice")
		login := &pb.CreateSessionRequest{UserId: "alice"}
		for _, tt := range []struct {
			devices uint32
			want    codes.Code
		}{{1, codes.InvalidArgument}, {0, codes.Unavailable}} {
			if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", MaxDevices: &tt.devices}); err != nil {
				t.Fatal(err)
			}
			if r := c.frame(s.ID, 1, methodCreateSession, login, &pb.SessionTokens{}); codes.Code(r.Code) != tt.want || r.Message == "" {
				t.Errorf("with at most %d devices: %v, want code %v", tt.devices, r, tt.want)
			}
		}

		if r := c.frame(s.ID, 2, methodCreateSession, login, &pb.SessionTokens{}); r.Code != 0 {
			t.Errorf("login in a new frame: got %v, want success", r)
		}
	})
}

func TestRetriedExchangeReturnsValidTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		s := c.ShardForKey("alice")
		login := c.login("alice", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
		var first, again, last pb.SessionTokens
		for _, m := range []*pb.SessionTokens{&first, &again} {
			if r := c.frame(s.ID, 1, methodRefreshSession, &pb.RefreshSessionRequest{RefreshToken: *login.RefreshToken}, m); r.Code != 0 {
				t.Fatal(r)
			}
		}

		time.Sleep(time.Minute) // longer than the grace period
		if c.invalidReason(first.Token) != "" || c.invalidReason(again.Token) != "" || refreshFamily(t, c, *again.RefreshToken) != refreshFamily(t, c, *login.RefreshToken) {
			t.Errorf("after the retry: got reasons %q and %q, want both tokens valid in the same family", c.invalidReason(first.Token), c.invalidReason(again.Token))
		}

		mustRefresh(t, c, *again.RefreshToken)
		token := mustRefresh(t, c, *first.RefreshToken).GetToken() // within the grace period
		if token == "" {
			return
		}

		for _, m := range []*pb.SessionTokens{&first, &last} {
			if r := c.frame(s.ID, 2, methodRotateSession, &pb.RotateSessionRequest{Token: token}, m); r.Code != 0 {
				t.Fatal(r)
			}
		}

		if c.invalidReason(first.Token) != "" || c.invalidReason(last.Token) != "" || c.invalidReason(token) != "rotated" {
			t.Errorf("after the rotation: got reasons %q and %q, and %q for the old token", c.invalidReason(first.Token), c.invalidReason(last.Token), c.invalidReason(token))
		}
		if r := c.frame(s.ID, 1, methodRefreshSession, &pb.RefreshSessionRequest{RefreshToken: *login.RefreshToken}, &last); codes.Code(r.Code) != serve.Conflict.Code {
			t.Errorf("retry after the new refresh tokens were exchanged: got %v, want CONFLICT", r)
		}
	})
}

func TestRetriedFrameHasNoFurtherEffect(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	s := c.ShardForKey("alice")
	m := c.login("alice")
	set := func(name string) *pb.SetAttributesRequest {
		return &pb.SetAttributesRequest{SessionId: m.SessionId, Set: fields("by", name)}
	}

	var first, other, again pb.SetAttributesResponse
	for _, step := range []struct {
		seq  uint64
		name string
		to   *pb.SetAttributesResponse
	}{{1, "first", &first}, {2, "other", &other}, {1, "first", &again}} {
		if r := c.frame(s.ID, step.seq, methodSetAttributes, set(step.name), step.to); r.Code != 0 {
			t.Fatal(r)
		}
	}

	if by := c.get(m.SessionId).Attributes.Fields["by"].GetStringValue(); by != "other" || first.Version != 1 || other.Version != 2 || again.Version != 1 {
		t.Errorf("got attributes of %s and versions %d, %d, %d; want other and 1, 2, 1", by, first.Version, other.Version, again.Version)
	}

	logout := &pb.LogoutRequest{Token: m.Token, Everywhere: true}
	var revoked pb.RevokedSessions
	if r := c.frame(s.ID, 3, methodLogout, logout, &revoked); r.Code != 0 || revoked.Revoked != 1 {
		t.Errorf("logout: got %v, %v; want 1 ended session", r, &revoked)
	}

	next := c.login("alice")
	if r := c.frame(s.ID, 3, methodLogout, logout, &revoked); r.Code != 0 || c.invalidReason(next.Token) != "" {
		t.Errorf("retried logout: got %v, and reason %q for a later session; want it valid", r, c.invalidReason(next.Token))
	}
}

func TestCallWithIdempotencyKeyIsExecutedOnce(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	s := c.ShardForKey("alice")
	key := func(name string) context.Context {
		return metadata.NewIncomingContext(t.Context(), metadata.Pairs(options.HeaderKey, name))
	}

	login := &pb.CreateSessionRequest{UserId: "alice", RememberMe: true}
	s.Fault = servetest.None
	first, err := c.Create(key("one"), login)
	if err != nil {
		t.Fatal(err)
	}

	again, err := c.Create(key("one"), login)
	if err != nil || again.SessionId != first.SessionId || c.invalidReason(again.Token) != "" || c.invalidReason(first.Token) != "" ||
		refreshFamily(t, c, *first.RefreshToken) != refreshFamily(t, c, *again.RefreshToken) {
		t.Errorf("same key: got error %v, or tokens that are invalid or belong to another session", err)
	}

	if other, err := c.Create(key("two"), login); err != nil || other.SessionId == first.SessionId {
		t.Errorf("another key: got error %v, or the same session", err)
	}
	if _, err := c.Create(key("one"), &pb.CreateSessionRequest{UserId: "bob"}); serve.KindOf(err) != serve.Conflict {
		t.Errorf("key of another request: got error %v, want a conflict", err)
	}

	pair := &pb.RefreshSessionRequest{RefreshToken: *again.RefreshToken}
	for range 2 {
		if m, err := c.Refresh(key("three"), pair); err != nil || c.invalidReason(m.Token) != "" {
			t.Errorf("refresh: got error %v, or an invalid token", err)
		}
	}

	for i, want := range []uint32{2, 2} {
		if m, err := c.RevokeUser(key("four"), &pb.RevokeUserRequest{UserId: "alice"}); err != nil || m.Revoked != want {
			t.Errorf("try %d: got %v, error %v; want %d ended sessions", i, m, err, want)
		}
	}

	if n := s.CommandCount(sessions.OpRefresh); n != 3 { // the original, its deduplicated retry, and one to issue tokens for the retry's response
		t.Errorf("got %d refresh commands, want 3", n)
	}
	if m, err := c.Create(key("one"), login); err != nil || c.invalidReason(m.Token) == "" {
		t.Errorf("after the session ended: got error %v, or a valid token", err)
	}
}

func TestRejectedRequestDoesNotConsumeIdempotencyKey(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(options.HeaderKey, "one"))
	id := c.login("alice").SessionId
	for name, req := range map[string]*pb.SetAttributesRequest{
		"no id": {Set: structOf(structpb.NewBoolValue(true))}, "no change": {SessionId: id}, "no value": {SessionId: id, Set: structOf(nil)},
	} {
		if _, err := c.SetAttributes(ctx, req); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}

	if _, err := c.SetAttributes(ctx, &pb.SetAttributesRequest{SessionId: id, Set: structOf(structpb.NewBoolValue(true))}); err != nil {
		t.Errorf("the corrected request: %v", err)
	}
}

func TestLostResponseHasUnknownOutcome(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for what, want := range map[servetest.Fault]serve.Kind{servetest.Rejected: serve.Overloaded, servetest.Lost: serve.OutcomeUnknown, servetest.ResponseLost: serve.OutcomeUnknown} {
		c.ShardForKey("alice").Fault = what
		if _, err := c.Create(t.Context(), &pb.CreateSessionRequest{UserId: "alice"}); serve.KindOf(err) != want {
			t.Errorf("fault %d: got error %v, want %v", what, err, want)
		}
	}
}
