package sessions_test

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// foreignToken rewrites a token so that it appears to have been issued by another cluster.
func foreignToken(t *testing.T, token string) string {
	t.Helper()
	parts, err := sessiontoken.Parse(token, sessiontoken.Access, sessiontoken.Cluster{})
	if err != nil {
		t.Fatal(err)
	}

	parts.Cluster = sessiontoken.ClusterOf("another")
	return parts.String()
}

// respondWith makes a node respond to every operation with one message.
func respondWith(t *testing.T, m proto.Message) func(*corepb.FrameRequest) fake.Reaction {
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{{Response: b}}}}})
}

// decodeOnlyOp decodes the only operation that reached the cluster into m, and returns its frame.
func decodeOnlyOp(t *testing.T, f *fake.Cluster, m proto.Message) *corepb.FrameRequest {
	t.Helper()
	log := f.ReceivedFrames()
	if len(log) != 1 || len(log[0].Ops) != 1 || log[0].Ops[0].Type != 3 {
		t.Fatalf("want one operation on sessions:\n%s", f.Describe())
	}

	if err := proto.Unmarshal(log[0].Ops[0].Request, m); err != nil {
		t.Fatal(err)
	}
	return log[0].FrameRequest
}

func TestAllOperationsOfUserGoToOneShard(t *testing.T) {
	setup := func(t *testing.T, user string) (f *fake.Cluster, c *client.Client, token, id string) {
		f = fake.New(t, "n1")
		r := newFakeSessions(f)
		token, id = r.login(user, nil)
		return f, fakeclient.Dial(f, 0), token, id
	}

	shards := make(map[uint32]bool)
	for _, user := range []string{"alice", "bob", "carol", "dave", "erin"} {
		calls := map[string]func(*sessions.Service, string, string) error{
			"create": func(s *sessions.Service, _, _ string) error {
				_, err := s.Create(t.Context(), user, nil)
				return err
			},
			"list": func(s *sessions.Service, _, _ string) error {
				_, err := client.Collect(s.List(t.Context(), user))
				return err
			},
			"history": func(s *sessions.Service, _, _ string) error {
				_, err := client.Collect(s.ListHistory(t.Context(), user))
				return err
			},
			"erase": func(s *sessions.Service, _, _ string) error { _, err := s.EraseUser(t.Context(), user); return err },
			"validate": func(s *sessions.Service, token, _ string) error {
				_, err := s.Validate(t.Context(), token, nil)
				return err
			},
			"logout": func(s *sessions.Service, token, _ string) error {
				_, err := s.Logout(t.Context(), token, nil)
				return err
			},
			"get": func(s *sessions.Service, _, id string) error { _, err := s.Get(t.Context(), id); return err },
			"set": func(s *sessions.Service, _, id string) error {
				_, err := s.UpdateAttributes(t.Context(), id, nil, &sessions.UpdateAttributesOptions{Remove: []string{"x"}})
				return err
			},
		}

		var shard uint32
		for name, call := range calls {
			f, c, token, id := setup(t, user)
			f.SetReaction("n1", respondWith(t, &pb.RevokedSessions{})) // empty, so it is a valid response for any operation
			if name == "get" {
				f.SetReaction("n1", respondWith(t, &pb.HeldSession{SessionId: make([]byte, 24)}))
			}

			if err := call(c.Sessions(), token, id); err != nil {
				t.Fatalf("%s: %v", name, err)
			}

			req := f.ReceivedFrames()[0]
			if shard == 0 {
				shard = req.Shard
			}
			if req.Shard != shard {
				t.Errorf("%s of %s went to shard %d, other operations to %d", name, user, req.Shard, shard)
			}
			if req.Query != (req.Ops[0].Method >= 64) {
				t.Errorf("%s: method %d in a frame with query %v", name, req.Ops[0].Method, req.Query)
			}
		}
		shards[shard] = true
	}

	if len(shards) != 2 {
		t.Errorf("the test is vacuous: all users are on one shard")
	}
}

func TestCreateSendsAllFieldsOfLogin(t *testing.T) {
	f := fake.New(t, "n1")
	expires := time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)
	refresh := "refresh"
	f.SetReaction("n1", respondWith(t, &pb.SessionTokens{
		SessionId: "id", Token: "access", RefreshToken: &refresh, ExpiresAt: timestamppb.New(expires), Evicted: 2,
	}))

	got, err := fakeclient.Dial(f, 0).Sessions().Create(t.Context(), "alice", &sessions.CreateOptions{
		Type: sessions.Mobile, Device: map[string]any{"id": "phone"}, IP: "10.0.0.1", RememberMe: true,
		RefreshTimeout: time.Hour, IdleTimeout: sessions.NoIdleTimeout, Attributes: map[string]any{"cart": []any{1, "x"}},
		IPBinding: sessions.BindSubnet, MaxSessions: 3, MaxDevices: sessions.NoLimit, OnLimit: sessions.EvictOldest,
	})
	if err != nil {
		t.Fatal(err)
	}

	want := sessions.Tokens{SessionID: "id", Token: "access", RefreshToken: "refresh", ExpiresAt: expires, Evicted: 2}
	if got != want {
		t.Errorf("%+v, want %+v", got, want)
	}

	var req pb.CreateSessionRequest
	decodeOnlyOp(t, f, &req)
	if req.GetIdleTimeout() != 0 || req.IdleTimeout == nil {
		t.Error("NoIdleTimeout must be sent as 0, not omitted")
	}
	if req.AbsoluteTimeout != nil {
		t.Error("AbsoluteTimeout was sent although it is not set")
	}

	if req.Type != "mobile" || req.Device.AsMap()["id"] != "phone" || req.GetRefreshTimeout() != 3600 || req.GetMaxSessions() != 3 || req.MaxDevices == nil || req.GetMaxDevices() != 0 ||
		req.OnLimit != "evict_oldest" || req.IpBinding != "subnet" {
		t.Errorf("request does not match the arguments: %v", &req)
	}
}

func TestSetAttributesReturnsConflictOnVersionMismatch(t *testing.T) {
	f := fake.New(t, "n1")
	_, id := newFakeSessions(f).login("alice", nil)
	f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{
		{Code: uint32(codes.Aborted), Message: "the attributes are at version 8, not 7"},
	}}}}))

	_, err := fakeclient.Dial(f, 0).Sessions().UpdateAttributes(t.Context(), id, map[string]any{"theme": "dark"}, &sessions.UpdateAttributesOptions{
		Remove: []string{"cart"}, IfVersion: new(uint32(7)),
	})
	if !errors.Is(err, client.ErrConflict) {
		t.Errorf("got %v, want a conflict", err)
	}

	var req pb.SetAttributesRequest
	decodeOnlyOp(t, f, &req)
	if req.GetVersion() != 7 || req.Set.AsMap()["theme"] != "dark" || len(req.Remove) != 1 {
		t.Errorf("request does not match the arguments: %v", &req)
	}
}

func TestInvalidTokensAndIDsAreRejectedByTheSDK(t *testing.T) {
	f := fake.New(t, "n1")
	token, _ := newFakeSessions(f).login("alice", nil)
	s := fakeclient.Dial(f, 0).Sessions()
	for name, call := range map[string]struct {
		do   func() error
		want error
	}{
		"logout": {func() error { _, err := s.Logout(t.Context(), "x", nil); return err }, client.ErrToken},
		"refresh with an access token": {func() error {
			_, err := s.Refresh(t.Context(), token, nil)
			return err
		}, client.ErrToken},
		"revoke": {func() error { _, err := s.Revoke(t.Context(), token); return err }, client.ErrInvalid},
		"get":    {func() error { _, err := s.Get(t.Context(), ""); return err }, client.ErrInvalid},
		"a device with a channel": {func() error {
			_, err := s.Create(t.Context(), "alice", &sessions.CreateOptions{Device: map[string]any{"x": make(chan int)}})
			return err
		}, client.ErrInvalid},
	} {
		if err := call.do(); !errors.Is(err, call.want) {
			t.Errorf("%s: got %v, want %v", name, err, call.want)
		}
	}

	if len(f.ReceivedFrames()) != 0 {
		t.Errorf("got frames, want none:\n%s", f.Describe())
	}
}

func TestClusterDecidesWhetherTokenIsForeign(t *testing.T) {
	f := fake.New(t, "n1")
	token, _ := newFakeSessions(f).login("alice", nil)
	c := fakeclient.Dial(f, 0)
	for _, want := range []*pb.HeldValidation{{Reason: "foreign"}, {Valid: true}} { // before and after a restore
		f.SetReaction("n1", respondWith(t, want))
		if v := validate(t, c, foreignToken(t, token), nil); v.Valid != want.Valid || string(v.Reason) != want.Reason {
			t.Errorf("got %+v, want %v", v, want)
		}
	}
}

func TestRejectedTokenIsErrToken(t *testing.T) {
	f := fake.New(t, "n1")
	token, _ := newFakeSessions(f).login("alice", nil)
	f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{
		{Code: uint32(codes.Unauthenticated), Message: "token not accepted: rotated"},
	}}}}))

	_, err := fakeclient.Dial(f, 0).Sessions().Rotate(t.Context(), token, nil)
	if !errors.Is(err, client.ErrToken) {
		t.Errorf("Rotate = %v, want ErrToken", err)
	}
}
