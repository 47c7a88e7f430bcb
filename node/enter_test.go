package node

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/node/shard"
)

func TestAClusterFormsWithTheLongestHeartbeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &virtualCluster{t: t, ctx: t.Context(), net: network.New(1), timing: shard.Timing{Heartbeat: 30 * time.Second}}
		defer func() {
			c.crash(c.running()...)
			c.closing.Wait()
			time.Sleep(5 * time.Minute) // let pending leadership transfers time out
		}()

		for range 3 {
			c.add()
		}

		time.Sleep(3 * c.timing.Heartbeat) // wait for the shard's first election
		c.incrementAll()
		c.settle()
	})
}
