package sim

import (
	"context"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// After failed appends, Raft's replication backs off exponentially, up to ten seconds (hashicorp/raft, replication.go). The
// leader must skip this backoff when a follower restarts. Otherwise, if the other follower dies in the meantime, the
// shard accepts no writes although a majority of its replicas is alive.
func TestRestartedFollowerSkipsReplicationBackoff(t *testing.T) {
	testenv.Slow(t)
	underLoad(t, func(ctx context.Context, c *Cluster) {
		time.Sleep(10 * time.Second) // until leadership is balanced
		leader := c.leader(1)
		if leader == nil {
			t.Fatal("no leader")
		}

		var followers []*server
		for _, s := range c.list() {
			if s != leader {
				followers = append(followers, s)
			}
		}

		applied := func() uint64 {
			g, _ := leader.running().Node.Group(1)
			return g.Applied().Index
		}

		restarted := followers[0]
		other := followers[1]
		for range 3 {
			restarted.kill()
			time.Sleep(7 * time.Second)
			restarted.start()

			for restarted.running() == nil || restarted.running().Node.Ready() != nil {
				time.Sleep(10 * time.Millisecond)
			}

			time.Sleep(time.Second)
			other.kill()
			time.Sleep(100 * time.Millisecond) // let writes in progress finish

			before := applied()
			begin := time.Now()
			for applied() < before+5 && time.Since(begin) < 20*time.Second {
				time.Sleep(10 * time.Millisecond)
			}

			if took := time.Since(begin); took > time.Second {
				t.Errorf("no writes for %v, with two of three replicas alive", took)
			}

			other.start()
			if err := c.WaitHealthy(ctx); err != nil {
				t.Fatal(err)
			}

			if now := c.leader(1); now != leader {
				t.Fatalf("%s no longer leads", leader.name)
			}
			restarted, other = other, restarted
		}
	})
}
