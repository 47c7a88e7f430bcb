package sessions

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// testCluster is an in-memory cluster, with access to the service for sessions.
type testCluster struct {
	*servetest.Cluster
	pb.SessionsClient
	sessions *service
	t        testing.TB
}

// newTestCluster starts a cluster.
func newTestCluster(t testing.TB, keys fieldcrypt.AEAD) *testCluster {
	t.Helper()
	c := &testCluster{t: t}
	own := Type
	own.Open = func(env serve.Env) (_ *serve.Service, err error) {
		if c.sessions, err = open(env); err != nil {
			return nil, err
		}
		return c.sessions.withNotices(env)
	}

	c.Cluster = servetest.New(t, keys, own)
	c.SessionsClient = pb.NewSessionsClient(c.Conn)
	return c
}

// users returns n user ids, which are spread over all shards.
func users(n int) (list []string) {
	for i := range n {
		list = append(list, fmt.Sprintf("user-%d", i))
	}
	return list
}

// login creates a session. edit can change the request.
func (c *testCluster) login(user string, edit ...func(*pb.CreateSessionRequest)) *pb.SessionTokens {
	c.t.Helper()
	req := &pb.CreateSessionRequest{UserId: user}
	for _, f := range edit {
		f(req)
	}

	m, err := c.Create(context.Background(), req)
	if err != nil {
		c.t.Fatalf("login of %s: %v", user, err)
	}
	return m
}

// invalidReason validates a token and returns the reason why it is not valid, or "".
func (c *testCluster) invalidReason(token string, edit ...func(*pb.ValidateSessionRequest)) string {
	c.t.Helper()
	req := &pb.ValidateSessionRequest{Token: token}
	for _, f := range edit {
		f(req)
	}

	m, err := c.Validate(context.Background(), req)
	if err != nil {
		c.t.Fatalf("validate: %v", err)
	}
	if m.Valid != (m.Reason == "") {
		c.t.Fatalf("got %v, want a reason only if the token is not valid", m)
	}
	return m.Reason
}

func (c *testCluster) get(id string) *pb.Session {
	c.t.Helper()
	m, err := c.Get(context.Background(), &pb.GetSessionRequest{SessionId: id})
	if err != nil {
		c.t.Fatalf("get: %v", err)
	}
	return m
}

// clientID is the client id in frames.
var clientID = []byte("0123456789abcdef")

// The opcodes of session operations in frames. They are part of the protocol and must not change.
const (
	methodCreateSession  = 1
	methodRefreshSession = 2
	methodRotateSession  = 3
	methodLogout         = 4
	methodSetAttributes  = 6
	methodSave           = 9
	methodDrop           = 10
	methodValidate       = 64
	methodFindSaved      = 68
	methodScanSaved      = 69
)

// frame sends a frame with one operation and waits for its result. It acknowledges all but the last 8 frames.
func (c *testCluster) frame(shard uint32, seq uint64, method uint32, req proto.Message, resp proto.Message) *corepb.OpResult {
	c.t.Helper()
	body, err := proto.Marshal(req)
	if err != nil {
		c.t.Fatal(err)
	}

	f := &corepb.PackedFrame{
		Client: clientID, Shard: shard, Seq: seq, AckUpTo: seq - min(seq, 8), DeadlineMs: int64(servetest.Now()) + 10_000, Query: method >= serve.FirstQuery,
		Ops: servetest.Packed(&corepb.Op{Type: sessions.TypeID, Method: method, Request: body}),
	}

	responses := c.Frames(f)
	if responses[0].Error != nil {
		c.t.Fatalf("frame %d: %v", seq, responses[0].Error)
	}

	r := responses[0].Results[0]
	if r.Code == 0 {
		if err := proto.Unmarshal(r.Response, resp); err != nil {
			c.t.Fatal(err)
		}
	}
	return r
}

func keyOfSessionID(t testing.TB, id string) sessions.Key {
	t.Helper()
	parsed, err := sessiontoken.ParseID(id)
	if err != nil {
		t.Fatal(err)
	}
	return keyOf(parsed)
}
