package node

import (
	"slices"
	"testing"
	"time"
)

// damage makes one replica of the shard unable to apply the next increment of counter 0.
func (c *virtualCluster) damage(m *machine) {
	c.t.Helper()
	g, _ := m.Group(1)
	view, err := g.View() // flushes the state that is only in memory
	c.must(err)
	c.must(view.Close())

	batch := m.stores.state.Shard(1).NewBatch()
	batch.Set([]byte{counterType, 0}, []byte("not a number"))
	next, err := batch.Next()
	c.must(err)
	batch.Commit()
	c.must(next.Close())
}

func TestAReplicaWithADamagedRowIsRebuiltOverTheNetwork(t *testing.T) {
	inVirtualCluster(t, 0, func(t *testing.T, c *virtualCluster) {
		leader, others := c.roles()
		c.damage(leader)
		c.damage(others[0])
		c.increment(others[1], 0)

		for range 200 {
			time.Sleep(100 * time.Millisecond)
			if !slices.ContainsFunc(c.running(), func(m *machine) bool { return m.members.haltReason(1) != "" }) {
				return
			}
		}

		t.Error("a replica is still halted")
	})
}
