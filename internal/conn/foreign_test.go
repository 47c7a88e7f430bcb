package conn_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// twoClusters holds two clusters, "own" and "foreign", and a client of "own". While foreignReachable is set, one of the client's seed
// addresses connects to a node of "foreign".
type twoClusters struct {
	own, foreign     *fake.Cluster
	foreignReachable atomic.Bool
	sdk              *client.Client
}

func startTwoClusters(t *testing.T, members ...string) *twoClusters {
	c := &twoClusters{own: fake.New(t, members...), foreign: fake.New(t, "foreign")}
	c.foreign.Nodes["foreign"].Stale = func(m *corepb.ClusterMapResponse) { m.ClusterId, m.Epoch = "other", 100 }

	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		if addr == "foreign" && c.foreignReachable.Load() {
			return c.foreign.Dial(ctx, addr)
		}
		return c.own.Dial(ctx, addr)
	}

	var err error
	if c.sdk, err = client.Dial(t.Context(), client.Config{Addrs: []string{members[0], "foreign"}, Dial: dial}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.sdk.Close() })
	return c
}

// expectWrite makes one write, then checks the total number of writes that each cluster has executed.
func (c *twoClusters) expectWrite(t *testing.T, own, foreign int) {
	t.Helper()
	_, err := c.sdk.Limits().Check(t.Context(), requestForShard(1))
	if c.own.ExecutedCount() != own || c.foreign.ExecutedCount() != foreign {
		t.Errorf("the own cluster has %d writes and the foreign one %d, want %d and %d; error: %v", c.own.ExecutedCount(), c.foreign.ExecutedCount(), own, foreign, err)
	}
}

func slowDown(f *fake.Cluster, delay time.Duration, names ...string) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	for _, name := range names {
		f.Nodes[name].Slow = delay
	}
}

func TestClientNeverSwitchesToCoexistingCluster(t *testing.T) {
	for _, delays := range [][2]time.Duration{{0, 0}, {time.Second, 0}, {0, time.Second}} {
		t.Run(fmt.Sprint("responds after ", delays), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startTwoClusters(t, "n1")
				slowDown(c.own, delays[0], "n1")
				slowDown(c.foreign, delays[1], "foreign")
				c.foreignReachable.Store(true)
				time.Sleep(time.Minute)
				c.expectWrite(t, 1, 0)
				c.own.Nodes["n1"].Stop()
				time.Sleep(time.Minute)
				c.expectWrite(t, 1, 0)
				c.own.Add("n1")
				c.expectWrite(t, 2, 0)
			})
		})
	}
}

func TestAClientStaysWithItsClusterWhileAnyMemberResponds(t *testing.T) {
	members := []string{"n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9"}
	for i, survivor := range members {
		synctest.Test(t, func(t *testing.T) {
			c := startTwoClusters(t, members...)
			c.own.SetLeader(1, survivor)
			c.own.SetLeader(2, survivor)

			for _, name := range slices.Concat(members[:i], members[i+1:]) {
				c.own.Nodes[name].Stop()
			}

			c.foreignReachable.Store(true)
			time.Sleep(5 * time.Minute)
			c.expectWrite(t, 1, 0)
		})
	}
}

func TestAClientMovesToAClusterThatHasReplacedItsOwn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startTwoClusters(t, "n1")
		c.own.Nodes["n1"].Stop()
		c.foreignReachable.Store(true)
		c.expectWrite(t, 0, 1)
	})
}

func TestAClientReturnsToItsFirstClusterIfTheReplacementIsUndone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startTwoClusters(t, "n1", "n2")
		slowDown(c.own, time.Second, "n2") // n2's cluster map arrives after the fetch returns, and stays buffered
		time.Sleep(25 * time.Second)
		c.own.Nodes["n1"].Stop()
		c.own.Nodes["n2"].Stop()
		c.foreignReachable.Store(true)
		c.expectWrite(t, 0, 1)
		time.Sleep(time.Minute)
		c.foreign.Nodes["foreign"].Stop()
		c.own.Add("n1")
		c.expectWrite(t, 1, 1)
	})
}

func TestIteratingOverAllNodesRefreshesClusterMap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		c := connect(f, 0).Conn().(*conn.Conn)
		before := f.MapRequests()
		_ = slices.Collect(c.Nodes())

		time.Sleep(time.Second)
		if got := f.MapRequests() - before; got != 1 {
			t.Errorf("got %d fetches, want 1", got)
		}
	})
}
