package sessions

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestRevokeMatchingFilters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		c.login("web", func(req *pb.CreateSessionRequest) {
			req.Ip, req.Device = "192.0.2.7", fields("os", map[string]any{"name": "Android"})
		})

		time.Sleep(10 * time.Minute)
		middle := time.Now()
		c.login("api", func(req *pb.CreateSessionRequest) { req.Type, req.Ip = "api", "2001:db8::1" })
		c.login("list", func(req *pb.CreateSessionRequest) { req.Device = fields("names", []any{"x", "old ANDROID"}) })

		for name, tt := range map[string]struct {
			req  *pb.RevokeMatchingRequest
			want uint32
		}{
			"type":                  {&pb.RevokeMatchingRequest{Type: "api"}, 1},
			"device":                {&pb.RevokeMatchingRequest{Device: "android"}, 2},
			"no such device":        {&pb.RevokeMatchingRequest{Device: "ios"}, 0},
			"before":                {&pb.RevokeMatchingRequest{CreatedBefore: timestamppb.New(middle)}, 1},
			"before all":            {&pb.RevokeMatchingRequest{CreatedBefore: timestamppb.New(middle.Add(-2 * time.Hour))}, 0},
			"before 1970":           {&pb.RevokeMatchingRequest{CreatedBefore: &timestamppb.Timestamp{Seconds: -1}}, 0},
			"the beginning of time": {&pb.RevokeMatchingRequest{CreatedBefore: &timestamppb.Timestamp{}}, 0},
			"address":               {&pb.RevokeMatchingRequest{IpRange: "192.0.2.7"}, 1},
			"prefix":                {&pb.RevokeMatchingRequest{IpRange: "192.0.2.255/24"}, 1},
			"another prefix":        {&pb.RevokeMatchingRequest{IpRange: "192.0.3.0/24"}, 0},
			"an IPv6 prefix":        {&pb.RevokeMatchingRequest{IpRange: "2001:db8::/32"}, 1},
			"an IPv4 prefix in v6":  {&pb.RevokeMatchingRequest{IpRange: "::ffff:192.0.2.0/120"}, 1},
			"two conditions":        {&pb.RevokeMatchingRequest{Type: "web", Device: "android", IpRange: "192.0.2.0/24"}, 1},
			"that exclude":          {&pb.RevokeMatchingRequest{Type: "api", Device: "android"}, 0},
		} {
			tt.req.DryRun = true
			m, err := c.RevokeMatching(t.Context(), tt.req)
			if err != nil || m.Revoked != tt.want || m.Scanned != 3 || m.Next != "" || m.Percent != 100 {
				t.Errorf("%s: got %v, error %v; want %d of 3 sessions", name, m, err, tt.want)
			}
		}
	})
}

// slowNode is a node whose queries take so long that a call of RevokeMatching processes only one page.
type slowNode struct {
	*testCluster
	pause time.Duration
	fail  bool
}

func (s *slowNode) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	time.Sleep(s.pause)
	if s.fail {
		return nil, fsm.Applied{}, fmt.Errorf("shard %d: %w", group, fsm.ErrNotLeader)
	}
	return s.testCluster.Query(ctx, group, calls)
}

// The sweep must resume after a call that stopped in the middle of a shard, between two shards, or with an error. A dry run must count
// the same sessions without revoking them.
func TestRevokeMatchingContinuesFromCursor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		const all = 3 * scanPageSize
		for i, user := range users(all) {
			c.login(user, func(req *pb.CreateSessionRequest) { req.Type = []string{"web", "api"}[i%2] })
		}

		node := &slowNode{testCluster: c, pause: maxScanTime}
		c.sessions.node = node
		for _, dry := range []bool{true, false} {
			scanned := uint32(0)
			revoked := uint32(0)
			calls := 0

			percent := 0.0
			next := ""
			for {
				calls++
				node.fail = calls == 2

				m, err := c.RevokeMatching(t.Context(), &pb.RevokeMatchingRequest{Type: "api", Next: next, DryRun: dry})
				if node.fail {
					if !errors.Is(err, fsm.ErrNotLeader) || serve.KindOf(err) != serve.Unavailable {
						t.Fatalf("without a leader: got error %v, want UNAVAILABLE", err)
					}
					continue
				}

				if err != nil || m.Percent <= percent {
					t.Fatalf("got %v, error %v; want more than %v %%", m, err, percent)
				}

				scanned += m.Scanned
				revoked += m.Revoked
				percent = m.Percent

				next = m.Next
				if next == "" {
					break
				}
			}

			if scanned != all || revoked != all/2 || calls < servetest.Shards+2 || percent != 100 {
				t.Errorf("dry run %v: got %d of %d sessions in %d calls and %v %%, want %d of %d", dry, revoked, scanned, calls, percent, all/2, all)
			}
		}

		stats, err := c.Stats(t.Context(), &pb.SessionStatsRequest{})
		if err != nil || stats.Active["web"] != all/2 || stats.Active["api"] != 0 || stats.Created["api"] != all/2 || stats.Ended["revoked"] != all/2 || stats.Active["mobile"] != 0 {
			t.Errorf("got stats %v, error %v; want only the api sessions ended", stats, err)
		}
	})
}
