package sessions

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// During an upgrade, older members must be able to read all commands and policies.
func TestOlderMembersCanReadAllCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newSmall(t, nil)
		defer c.Close()
		login := c.login("alice", func(q *pb.CreateSessionRequest) { q.Ip, q.RememberMe = "192.0.2.7", true })
		c.Map.Nodes = append(c.Map.Nodes, catalog.Node{ID: "older"})

		step, err := c.sessions.planRefresh(&pb.RefreshSessionRequest{RefreshToken: *login.RefreshToken}, serve.WhoOf(servetest.Context(t)))
		if err != nil {
			t.Fatal(err)
		}
		if got, want := len(step.Call.Body), len((&sessions.RefreshRequest{}).Append(nil)); got != want {
			t.Errorf("got a refresh command of %d bytes, want %d", got, want)
		}
		if _, err := c.PutPolicy(t.Context(), &pb.PutSessionPolicyRequest{Type: "web", RefreshGrace: proto.Float64(60)}); !errors.Is(err, fsm.ErrTooNew) {
			t.Errorf("set refresh_grace: got error %v, want ErrTooNew", err)
		}
		if why := c.reason(login.Token, from("2001:db8::7", nil)); why != "" {
			t.Errorf("use over IPv6: got reason %s, want none", why)
		}
		time.Sleep(time.Second)
		if about := c.get(login.SessionId); about.Flagged || c.Of("alice").Done(sessions.OpAmend) > 0 {
			t.Errorf("after a use over IPv6: got session %v and %d amendments, want no flag and 0", about, c.Of("alice").Done(sessions.OpAmend))
		}
	})
}
