package sessions

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func withIdleTimeout(d time.Duration) func(*pb.CreateSessionRequest) {
	return func(req *pb.CreateSessionRequest) { req.IdleTimeout = proto.Float64(d.Seconds()) }
}

// Sessions in constant use must cause few writes, but must not hit their idle timeout.
func TestActivityWritesAreThrottled(t *testing.T) {
	for _, timeout := range []time.Duration{time.Minute, 30 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			var tokens []string
			for _, user := range users(50) {
				tokens = append(tokens, c.login(user, withIdleTimeout(timeout)).Token)
			}

			before := 0
			validations := 0

			for _, s := range c.Shards {
				before += s.Entries
			}

			for range 300 { // five minutes
				for _, token := range tokens {
					if reason := c.invalidReason(token); reason != "" {
						t.Fatalf("timeout %v, constant use: got reason %s, want none", timeout, reason)
					}
					validations++
				}
				time.Sleep(time.Second)
			}

			writes := -before
			for _, s := range c.Shards {
				writes += s.Entries
			}

			if writes > validations/50 || writes == 0 {
				t.Errorf("timeout %v: got %d writes for %d validations, want 1 to %d", timeout, writes, validations, validations/50)
			}
		})
	}
}

// Activity is recorded with a lag of up to allowedLag, so a session may time out early by that much, but never late.
func TestIdleSessionNeverExpiresLate(t *testing.T) {
	for _, timeout := range []time.Duration{time.Second, 3 * time.Second, time.Minute, 10 * time.Minute, 2 * time.Hour} {
		maxLag := time.Duration(allowedLag(millis(timeout))) * time.Millisecond
		for _, lastUse := range []time.Duration{0, maxLag / 2, maxLag, maxLag * 3 / 2, maxLag * 5 / 2} { // time of the last use, after constant use
			synctest.Test(t, func(t *testing.T) {
				c := newTestCluster(t, nil)
				defer c.Close()

				m := c.login("alice", withIdleTimeout(timeout))
				begin := time.Now()
				for time.Since(begin) < lastUse {
					time.Sleep(min(maxLag/4, lastUse-time.Since(begin)))
					if reason := c.invalidReason(m.Token); reason != "" {
						t.Fatalf("timeout %v, constant use: got reason %s after %v, want none", timeout, reason, time.Since(begin))
					}
				}

				time.Sleep(min(2*flushInterval, timeout/2))
				end := c.get(m.SessionId).ExpiresAt.AsTime().Sub(begin)
				if end > lastUse+timeout || end < lastUse+timeout-maxLag {
					t.Errorf("timeout %v, last use after %v: the session ends after %v, want %v to %v", timeout, lastUse, end, lastUse+timeout-maxLag, lastUse+timeout)
				}

				time.Sleep(end - time.Since(begin) - time.Millisecond)
				if got := c.get(m.SessionId); got.Ended != "" {
					t.Errorf("just before the end: got session %v, want it active", got)
				}

				time.Sleep(time.Millisecond)
				if got := c.get(m.SessionId); got.Ended != "idle" {
					t.Errorf("at the end: got session %v, want it ended because it is idle", got)
				}
			})
		}
	}
}

func TestShardWithoutLeaderDoesNotDelayOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		var tokens []string
		for _, user := range users(30) {
			tokens = append(tokens, c.login(user, withIdleTimeout(time.Minute)).Token)
		}

		c.Shards[1].Leaderless.Store(true)
		time.Sleep(10 * time.Second)

		for _, token := range tokens {
			c.invalidReason(token)
		}

		time.Sleep(time.Second)
		for id, s := range c.Shards {
			if n := s.CommandCount(sessions.OpTouch); (n == 0) != (id == 1) {
				t.Errorf("shard %d: got %d OpTouch commands while shard 1 has no leader", id, n)
			}
		}

		c.Shards[1].Leaderless.Store(false)
		time.Sleep(serve.RequestTimeout)

		for _, token := range tokens { // records the lost uses again
			c.invalidReason(token)
		}

		time.Sleep(time.Second)
		if n := c.Shards[1].CommandCount(sessions.OpTouch); n == 0 {
			t.Error("shard 1 got no OpTouch command after it regained a leader")
		}
	})
}

// The order of the signals does not matter.
func TestStrongestRiskActionWins(t *testing.T) {
	for _, order := range [][]sessions.RiskAction{{sessions.Flag, sessions.EndSession}, {sessions.EndSession, sessions.Flag}, {sessions.EndSession, sessions.RequireStepUp, sessions.Flag}} {
		synctest.Test(t, func(t *testing.T) {
			c := newTestCluster(t, nil)
			defer c.Close()

			m := c.login("alice")
			list, err := c.List(t.Context(), &pb.ListSessionsRequest{UserId: "alice"})
			if err != nil || len(list.Sessions) != 1 {
				t.Fatal(err)
			}

			k := keyOfSessionID(t, m.SessionId)
			for _, action := range order {
				c.sessions.activity.mark(sessions.MarkRequest{Session: k, Signal: sessions.NetworkChanged, Action: action})
			}

			time.Sleep(time.Second)
			if got := c.get(m.SessionId).Ended; got != "suspicious" || c.ShardForKey("alice").CommandCount(sessions.OpMark) != 1 {
				t.Errorf("%v: got end reason %q after %d marks, want suspicious after 1", order, got, c.ShardForKey("alice").CommandCount(sessions.OpMark))
			}
		})
	}
}

func TestBurstIsReportedOncePerWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", Burst: proto.Uint32(100), OnBurst: "step_up"})
		otherSession := c.login("bob")
		m := c.login("alice")
		for range 100 {
			if c.invalidReason(otherSession.Token) != "" || c.invalidReason(m.Token) != "" {
				t.Fatal("the session is rejected before the limit is exceeded")
			}
		}

		for range 300 {
			c.invalidReason(m.Token)
		}

		time.Sleep(time.Second)
		if got := c.invalidReason(m.Token); got != "step_up_required" || (c.invalidReason(otherSession.Token) != "step_up_required" && c.ShardForKey("alice").CommandCount(sessions.OpMark) != 1) {
			t.Errorf("got reason %q after %d marks, want step_up_required after 1", got, c.ShardForKey("alice").CommandCount(sessions.OpMark))
		}
	})
}

func TestMaxTouchBatchFitsInFrame(t *testing.T) {
	req := sessions.TouchRequest{Uses: make([]sessions.Use, sessions.MaxTouch)}
	for i := range req.Uses {
		req.Uses[i].At = 4_000_000_000_000
	}

	f := fsm.Frame{Calls: []fsm.Call{call(sessions.OpTouch, &req)}}
	if size := len(f.Append(nil)); size > fsm.MaxBatchBytes {
		t.Errorf("got a frame of %d bytes, want at most %d", size, fsm.MaxBatchBytes)
	}
}

// An activity update is blocked on an unresponsive shard. If Close leaked its goroutine, synctest would fail.
func TestCloseStopsSenders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		token := c.login("alice", withIdleTimeout(time.Minute)).Token
		c.ShardForKey("alice").Leaderless.Store(true)
		time.Sleep(10 * time.Second)
		c.invalidReason(token)
		time.Sleep(time.Second) // the sender waits for the shard
		c.Close()
		c.invalidReason(token)
		synctest.Wait()

		if n := c.ShardForKey("alice").CommandCount(sessions.OpTouch); n != 0 {
			t.Errorf("got %d OpTouch commands, want 0", n)
		}
	})
}
