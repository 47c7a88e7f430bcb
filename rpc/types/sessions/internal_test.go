package sessions

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

func TestInternalSessionsAreHiddenFromAPI(t *testing.T) {
	withWebhooks(t, func(string, notices.Ended) int { return http.StatusOK }, func(t *testing.T, h *hooks) {
		onlySession := func() *pb.HeldSession {
			t.Helper()
			list, err := h.sessions.ListOwn(t.Context())
			if err != nil || len(list) != 1 || string(list[0].Profile) != "secret" || list[0].AttributesVersion != 0 {
				t.Fatalf("got %v and error %v, want the unchanged session", list, err)
			}
			return list[0]
		}
		shard, _ := serve.ShardAt(h.Cluster, internalUser.Slot())
		w := h.follow(servetest.Context(t), shard)
		w.readUntilPong(1)
		if err := h.sessions.CreateOwn(t.Context(), []byte("secret"), 2*time.Hour, time.Hour); err != nil {
			t.Fatal(err)
		}
		w.pings <- &pb.FollowRequest{Ping: 2}
		if events, _ := w.readUntilPong(2); len(events) > 0 {
			t.Errorf("got the events %v, want none", events)
		}
		close(w.pings)

		if s := onlySession(); s.ExpiresAtMs-s.CreatedAtMs != time.Hour.Milliseconds() {
			t.Errorf("got %v, want the absolute timeout of an hour", s)
		}
		id := sessiontoken.ID(onlySession().SessionId).String()
		for _, c := range []struct {
			method, path, body string
			want               int
		}{
			{"POST", "sessions", `{"user_id":"holdfast console"}`, 200},
			{"GET", "sessions", "", 200},
			{"GET", "sessions/" + id, "", 404},
			{"GET", "users/holdfast%20console/sessions", "", 200},
			{"PATCH", "sessions/" + id + "/attributes", `{"set":{"role":"admin"}}`, 404},
			{"DELETE", "sessions/" + id + "/flag", "", 404},
			{"DELETE", "sessions/" + id, "", 200},
			{"POST", "sessions:revoke", `{"type":"web"}`, 200},
		} {
			if code, resp := h.REST(c.method, "/api/v1/"+c.path, c.body); code != c.want || strings.Contains(fmt.Sprint(resp), id) {
				t.Errorf("%s %s: got %d %v, want %d without the session", c.method, c.path, code, resp, c.want)
			}
			onlySession()
		}

		if _, err := pb.NewSessionsClient(h.Conn).EraseUser(t.Context(), &pb.EraseUserRequest{UserId: "holdfast console"}); err != nil {
			t.Fatal(err)
		}
		onlySession()

		h.put("wiki", "")
		h.expect(time.Minute)
		if err := h.sessions.EndOwn(t.Context(), onlySession()); err != nil {
			t.Fatal(err)
		}
		h.logInAndOut("ann")
		h.expect(time.Minute, "wiki ann logged_out")
	})
}
