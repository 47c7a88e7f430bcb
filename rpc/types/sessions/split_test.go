package sessions

import (
	"fmt"
	"math"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

// atEachStep runs a test repeatedly, each time on a new cluster: with a split before the test's first step (see BeforeStep), then
// before its second, and so on. prepare sets up the cluster and returns the test.
func atEachStep(t *testing.T, split func(*testCluster), prepare func(*testing.T, *testCluster) (test func())) {
	for step, reached := 1, true; reached && !t.Failed(); step++ {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			t.Logf("split before step %d", step)
			test := prepare(t, c)
			fired := c.BeforeStep(step, func(uint32) { split(c) })
			test()
			reached = fired()
		})
	}
}

// moveAlice moves the user alice to a new shard.
func (c *testCluster) moveAlice() { c.SplitAt(c.ShardForKey("alice").ID, routing.Slot("alice")) }

func TestSearchesAndSweepsCoverEachSessionOnceAcrossSplits(t *testing.T) {
	const n = 30
	atEachStep(t, (*testCluster).SplitAll, func(t *testing.T, c *testCluster) func() {
		var want, got []string
		for _, user := range users(n) {
			want = append(want, c.login(user).SessionId)
		}

		slices.Sort(want)
		return func() {
			for req, more := (&pb.SearchSessionsRequest{PageSize: 4}), true; more; more = req.PageToken != "" {
				c.SetTopology(c.InitialTopology)
				page, err := c.Search(t.Context(), req)
				if err != nil || (req.PageToken == "" && page.GetTotal() != n) {
					t.Fatalf("got the total %v, %v, want %d", page.GetTotal(), err, n)
				}

				for _, s := range page.Sessions {
					got = append(got, s.SessionId)
				}
				req.PageToken = page.NextPageToken
			}

			if slices.Sort(got); !slices.Equal(got, want) {
				t.Errorf("found %v, want %v", got, want)
			}
			if m, err := c.RevokeMatching(t.Context(), &pb.RevokeMatchingRequest{Type: "web"}); err != nil || m.Scanned != n || m.Revoked != n {
				t.Errorf("got %v, %v, want %d scanned and revoked", m, err, n)
			}
			if m, err := c.Stats(t.Context(), &pb.SessionStatsRequest{}); err != nil || m.Active["web"] != 0 || m.Ended["revoked"] != n {
				t.Errorf("got %v, %v, want 0 active and %d revoked", m, err, n)
			}
		}
	})
}

func TestScanSavedContinuesAcrossSplit(t *testing.T) {
	atEachStep(t, (*testCluster).SplitAll, func(t *testing.T, c *testCluster) func() {
		const n = scanPage + 20
		slots, _ := serve.SlotsOf(c, 1)
		var want, got []string
		for i := range uint16(n) {
			slot := i * (slots.Last / n)
			req := &sessions.SaveRequest{Token: sessions.Hash{byte(slot >> 8), byte(slot), 1}, Until: math.MaxInt64}
			req.Ciphertext, _ = c.sessions.cipher.Encrypt([]byte("data"), savedContext(&req.Token))
			if _, err := c.sessions.do(t.Context(), slot, call(sessions.OpSave, req)); err != nil {
				t.Fatal(err)
			}
			want = append(want, string(req.Token[:]))
		}

		return func() {
			for req, more := (&pb.ScanSavedRequest{EndSlot: uint32(slots.Last) + 1}), true; more; more = len(req.After) > 0 {
				var page pb.ScanSavedResponse
				c.frame(1, 1, methodScanSaved, req, &page)
				for _, s := range page.Sessions {
					got = append(got, string(s.TokenHash))
				}
				req.After = page.Next
			}

			if !slices.Equal(got, want) {
				t.Errorf("got %d sessions, want all %d in order", len(got), n)
			}
		}
	})
}

func TestRetriedFramesGetValidTokensAcrossSplit(t *testing.T) {
	atEachStep(t, (*testCluster).moveAlice, func(t *testing.T, c *testCluster) func() {
		shard := c.ShardForKey("alice").ID
		return func() {
			var created, refreshed, rotated pb.SessionTokens
			var changed pb.SetAttributesResponse
			var ended pb.RevokedSessions

			twice := func(seq uint64, method uint32, req, resp proto.Message) {
				for attempt := range 2 {
					if r := c.frame(shard, seq, method, req, resp); r.Code != 0 {
						t.Fatalf("attempt %d of method %d: %v", attempt, method, r)
					}
				}
			}

			twice(1, methodCreateSession, &pb.CreateSessionRequest{UserId: "alice", RememberMe: true}, &created)
			twice(2, methodRefreshSession, &pb.RefreshSessionRequest{RefreshToken: created.GetRefreshToken()}, &refreshed)
			twice(3, methodRotateSession, &pb.RotateSessionRequest{Token: refreshed.Token}, &rotated)

			twice(4, methodSetAttributes, &pb.SetAttributesRequest{SessionId: created.SessionId, Remove: []string{"a"}}, &changed)
			if reason := c.invalidReason(rotated.Token); reason != "" || changed.Version != 1 {
				t.Errorf("got the reason %q and version %d, want a valid token and version 1", reason, changed.Version)
			}

			if m, err := c.Search(t.Context(), &pb.SearchSessionsRequest{UserId: "alice"}); len(m.GetSessions()) != 1 {
				t.Errorf("found %v, %v, want one session", m, err)
			}

			twice(5, methodLogout, &pb.LogoutRequest{Token: rotated.Token, Everywhere: true}, &ended)
			if ended.Revoked != 1 {
				t.Errorf("%d sessions ended, want 1", ended.Revoked)
			}
		}
	})
}

func TestPendingActivityAndMarksSurviveSplit(t *testing.T) {
	for _, marks := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			var all []*pb.SessionTokens
			for _, user := range users(30) {
				all = append(all, c.login(user))
			}

			time.Sleep(2 * time.Minute)
			used := time.Now()

			for _, m := range all {
				if c.invalidReason(m.Token); marks {
					c.sessions.activity.mark(sessions.MarkRequest{Session: keyOfSessionID(t, m.SessionId), Signal: sessions.Burst, Action: sessions.Flag})
				}
			}

			c.SplitAll()
			time.Sleep(time.Second)

			for _, m := range all {
				if s := c.get(m.SessionId); !s.LastSeenAt.AsTime().Equal(used) || s.Flagged != marks {
					t.Errorf("got %v, want a use at %v and flagged=%v", s, used, marks)
				}
			}
		})
	}
}

// The test sends the requests of an SDK whose cluster map predates the split.
func TestFollowInvalidatesMovedSessionBeforePong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		parent, m := c.ShardForKey("alice").ID, c.login("alice")
		w := c.follow(servetest.Context(t), parent)
		w.readUntilPong(1)

		c.moveAlice()
		if code := w.waitCode(t); code != codes.Unavailable {
			t.Errorf("the stream ended with %v, want Unavailable", code)
		}

		w = c.follow(servetest.Context(t), parent)
		w.readUntilPong(1)

		var v pb.HeldValidation
		if r := c.frame(parent, 1, methodValidate, &pb.PresentedToken{Token: m.Token}, &v); !v.Valid {
			t.Errorf("got %v, want a valid token", r)
		}

		w.pings <- &pb.FollowRequest{Ping: 2}
		if r := <-w.responses; len(r.Events) != 1 || r.Events[0].Event != "changed" || r.Events[0].SessionId != m.SessionId {
			t.Errorf("got %v, want a change of %s before the pong", r, m.SessionId)
		} else if r.Pong == 0 {
			w.readUntilPong(2)
		}

		close(w.pings)
	})
}

func TestLogoutIsDeliveredOnceAcrossSplits(t *testing.T) {
	var status atomic.Int32
	status.Store(http.StatusServiceUnavailable)

	withWebhooks(t, func(string, notices.Ended) int { return int(status.Load()) }, func(t *testing.T, h *hooks) {
		h.SplitAll() // put must reach shards that the node does not know yet
		h.put("all", "")

		var want []string
		for i, user := range users(60) {
			if i == 30 {
				h.expect(3 * time.Second)
				h.SplitAll()
			}
			h.logInAndOut(user)
			want = append(want, fmt.Sprintf("all %s logged_out", user))
		}

		status.Store(http.StatusOK)
		h.expect(time.Minute, want...)
		if r := h.receivers()[0].(map[string]any); fmt.Sprintln(r["delivered"], r["backlog"], r["missing_shards"]) != "60 0 0\n" {
			t.Errorf("got %v, want 60 delivered notices and nothing missing", r)
		}
	})
}
