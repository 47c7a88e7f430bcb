package conn_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func withConn(t *testing.T, test func(*testing.T, *fake.Cluster, *conn.Conn)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c, err := conn.Dial(t.Context(), conn.Config{Addrs: []string{"n1"}, Dial: f.Dial})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		test(t, f, c)
	})
}

// showSplit makes the cluster map show that parent has split, and hides any split shown earlier. The child has no leader yet.
func showSplit(f *fake.Cluster, parent, child uint32) {
	f.Mu.Lock()
	defer f.Mu.Unlock()

	f.Nodes["n1"].Stale = func(m *corepb.ClusterMapResponse) {
		s := m.Shards[slices.IndexFunc(m.Shards, func(s *corepb.ShardInfo) bool { return s.Shard == parent })]
		m.Shards = append(m.Shards, &corepb.ShardInfo{Shard: child, FirstSlot: s.FirstSlot + 1<<14, LastSlot: s.LastSlot})
		s.LastSlot -= 1 << 14
	}
}

func TestClientRoutesToNewShardAfterForwardedResponse(t *testing.T) {
	withConn(t, func(t *testing.T, f *fake.Cluster, c *conn.Conn) {
		showSplit(f, 1, 3)
		f.SetReaction("n1", func(*corepb.FrameRequest) fake.Reaction {
			result := &corepb.OpResult{Forwarded: &corepb.Forwarded{Shard: 3, Index: 9, ShardTimeMs: 90, Position: 2}}
			return fake.Reaction{Responses: []*corepb.FrameResponse{{Shards: 3, Index: 5, ShardTimeMs: 50, Results: []*corepb.OpResult{result}}}}
		})

		for _, shard := range []uint32{1, 3} {
			var got conn.Trace
			a, err := c.Execute(conn.WithTrace(t.Context(), &got), c.ShardAt(1<<14), conn.Op{Type: 1, Number: 1}, &limitspb.CheckRequest{})
			want := conn.Trace{Shard: shard, Client: got.Client, Seq: 1, Index: 9, Time: time.UnixMilli(90), MovedTo: 3, MovedOp: 2}
			if err != nil || got != want || !a.Time().Equal(want.Time) {
				t.Errorf("got %+v, %v with %+v; want %+v", a, err, got, want)
			}
			time.Sleep(200 * time.Millisecond)
		}
	})
}

func TestSplitsAreNeverForgotten(t *testing.T) {
	withConn(t, func(t *testing.T, f *fake.Cluster, c *conn.Conn) {
		for _, parent := range []uint32{1, 2} {
			showSplit(f, parent, parent+2)
			time.Sleep(time.Minute)
		}

		if got, want := c.Shards(), []uint32{1, 3, 2, 4}; !slices.Equal(got, want) {
			t.Errorf("got the shards %v, want %v", got, want)
		}
		if _, last, _ := c.SlotsOf(1); last != 1<<14-1 {
			t.Errorf("shard 1 ends at slot %d, want %d", last, 1<<14-1)
		}
	})
}

func TestLongPollEndsWhenItsShardSplits(t *testing.T) {
	withConn(t, func(t *testing.T, f *fake.Cluster, c *conn.Conn) {
		begun := time.Now()
		err := c.LongPoll(t.Context(), 1, time.Hour, func(ctx context.Context, _ grpc.ClientConnInterface) error {
			showSplit(f, 1, 3)
			<-ctx.Done()
			return status.FromContextError(ctx.Err()).Err()
		})
		if took := time.Since(begun); !errors.Is(err, conn.ErrUnavailable) || took > 10*time.Second {
			t.Errorf("got %v after %v, want ErrUnavailable within 10s", err, took)
		}
	})
}
