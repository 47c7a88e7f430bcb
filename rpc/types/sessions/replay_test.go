package sessions

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestRetriedFrameChangesAttributesOnce(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	shard := c.ShardForKey("ada")
	created, err := c.Create(t.Context(), &pb.CreateSessionRequest{UserId: "ada"})
	if err != nil {
		t.Fatal(err)
	}

	change := func(seq uint64, value string, version *uint32) (*pb.SetAttributesResponse, error) {
		frame := &corepb.PackedFrame{Client: make([]byte, 16), Shard: shard.ID, Seq: seq, DeadlineMs: int64(servetest.Now()) + 1000}
		set, err := structpb.NewStruct(map[string]any{"theme": value})
		if err != nil {
			t.Fatal(err)
		}
		return c.sessions.SetAttributes(serve.WithIdentity(servetest.Context(t), serve.RequestIdentity{Frame: frame}), &pb.SetAttributesRequest{SessionId: created.SessionId, Set: set, Version: version})
	}

	expect := func(what string, m *pb.SetAttributesResponse, err error, version uint32, value any) {
		t.Helper()
		if err != nil || m.Version != version || m.Attributes.AsMap()["theme"] != value {
			t.Errorf("%s: got %v, error %v; want version %d with %v", what, m, err, version, value)
		}
	}

	shard.Fault = servetest.ResponseLost
	if _, err := change(1, "dark", nil); !errors.Is(err, fsm.ErrOutcomeUnknown) {
		t.Fatalf("lost response: got error %v, want ErrOutcomeUnknown", err)
	}

	m, err := change(1, "dark", nil)
	expect("retry", m, err, 1, "dark")
	shard.Fault = servetest.ResponseLost
	if _, err := change(2, "light", new(uint32(1))); !errors.Is(err, fsm.ErrOutcomeUnknown) {
		t.Fatalf("lost response with a version: got error %v, want ErrOutcomeUnknown", err)
	}

	m, err = change(2, "light", new(uint32(1)))
	expect("retry with a version", m, err, 2, "light")
	m, err = change(3, "blue", nil)
	expect("another request", m, err, 3, "blue")
	m, err = change(2, "light", new(uint32(1)))
	if err != nil || m.Version != 2 || m.Attributes != nil {
		t.Errorf("retry after another request: got %v, error %v; want version 2 without attributes", m, err)
	}

	if _, err := c.Revoke(t.Context(), &pb.RevokeSessionRequest{SessionId: created.SessionId}); err != nil {
		t.Fatal(err)
	}

	m, err = change(2, "light", new(uint32(1)))
	if err != nil || m.Version != 2 {
		t.Errorf("retry after the session ended: got %v, error %v; want version 2", m, err)
	}

	if _, err := change(4, "red", nil); serve.CodeOf(err) != fsm.NotFound {
		t.Errorf("new request after the session ended: got error %v, want NOT_FOUND", err)
	}
}

// A retried logout returns the original result, even though the first attempt invalidated the token.
func TestRetriedLogoutReturnsFirstResult(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	shard := c.ShardForKey("ada")
	created, err := c.Create(t.Context(), &pb.CreateSessionRequest{UserId: "ada"})
	if err != nil {
		t.Fatal(err)
	}

	rotated, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: created.Token})
	if err != nil {
		t.Fatal(err)
	}

	step, err := c.sessions.planLogout(&pb.LogoutRequest{Token: rotated.Token}, serve.IdentityOf(servetest.Context(t)))
	if err != nil {
		t.Fatal(err)
	}

	for try := range 3 {
		out, err := c.Propose(t.Context(), shard.ID, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Deadline: servetest.Now() + 1000, Calls: []fsm.Call{step.Call}})
		if err != nil || out.Replayed != (try > 0) {
			t.Fatalf("try %d: got %+v, error %v", try, out, err)
		}

		m, err := step.FastPath(serve.StepResult{Result: out.Results[0], ExecutedAt: out.Time})
		if err != nil || m.(*pb.RevokedSessions).Revoked != 1 {
			t.Errorf("try %d: got %v, error %v; want 1 ended session", try, m, err)
		}
	}

	if m, err := c.Logout(t.Context(), &pb.LogoutRequest{Token: rotated.Token}); err != nil || m.Revoked != 0 {
		t.Errorf("new logout of the ended session: got %v, error %v; want 0 ended sessions", m, err)
	}
	if m, err := c.Logout(t.Context(), &pb.LogoutRequest{Token: created.Token}); err != nil || m.Revoked != 0 {
		t.Errorf("the same with a replaced token: got %v, error %v; want 0 ended sessions", m, err)
	}
}

// The login was executed and only its response was lost. If new tokens cannot be issued, the error must not say that the
// login had no effect.
func TestFailedReissueHasUnknownOutcome(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	shard := c.ShardForKey("ada")
	step, err := c.sessions.planCreate(&pb.CreateSessionRequest{UserId: "ada"}, serve.IdentityOf(servetest.Context(t)))
	if err != nil {
		t.Fatal(err)
	}

	out, err := c.Propose(t.Context(), shard.ID, &fsm.Frame{Calls: []fsm.Call{step.Call}})
	if err != nil {
		t.Fatal(err)
	}

	shard.Fault = servetest.Rejected
	if _, err := step.SlowPath(t.Context(), serve.StepResult{Result: out.Results[0], ExecutedAt: out.Time, Replayed: true}); !errors.Is(err, fsm.ErrOutcomeUnknown) {
		t.Errorf("overloaded shard: got error %v, want ErrOutcomeUnknown", err)
	}

	var created sessions.CreateResult
	if err := created.Decode(out.Results[0].Body); err != nil {
		t.Fatal(err)
	}

	if _, err := c.Revoke(t.Context(), &pb.RevokeSessionRequest{SessionId: idOf(created.Session).String()}); err != nil {
		t.Fatal(err)
	}

	m, err := step.SlowPath(t.Context(), serve.StepResult{Result: out.Results[0], ExecutedAt: out.Time, Replayed: true})
	if err != nil {
		t.Fatalf("after the session ended: %v", err)
	}

	v, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: m.(*pb.SessionTokens).Token})
	if err != nil || v.Valid {
		t.Errorf("token of the ended session: got %v, error %v; want invalid", v, err)
	}
}

// The operations of a frame are decoded into shared memory and executed later, so each must keep a copy of its request.
func TestFrameOperationsDoNotAliasRequests(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	themes := []string{"dark", "light", "blue"}
	var ops []*corepb.Op
	var ids []string
	for _, theme := range themes {
		set, err := structpb.NewStruct(map[string]any{"theme": theme})
		if err != nil {
			t.Fatal(err)
		}

		id := c.login("ada").SessionId
		body, err := proto.Marshal(&pb.SetAttributesRequest{SessionId: id, Set: set})
		if err != nil {
			t.Fatal(err)
		}
		ids, ops = append(ids, id), append(ops, &corepb.Op{Type: sessions.TypeID, Method: methodSetAttributes, Request: body})
	}

	responses := c.Frames(&corepb.PackedFrame{Client: clientID, Shard: 1, Seq: 1, DeadlineMs: int64(servetest.Now()) + 10_000, Ops: servetest.Packed(ops...)})
	for i, id := range ids {
		if r := responses[0].Results[i]; r.Code != 0 {
			t.Errorf("operation %d failed: %v", i, r)
		}
		if got := c.get(id).Attributes.AsMap()["theme"]; got != themes[i] {
			t.Errorf("session %d: got theme %v, want %s", i, got, themes[i])
		}
	}
}
