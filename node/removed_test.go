package node

import (
	"errors"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestANodeThatWasRemovedWhileItWasAwayEnds(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, dirs := make([]*Node, 3), make([]string, 3)
		join := ""
		for i, name := range []string{"n1", "n2", "n3"} {
			dirs[i] = t.TempDir()
			nodes[i] = l.start(name, dirs[i], join)
			defer func() { _ = nodes[i].Close() }()
			join = nodes[0].GossipAddr()
		}
		eventually(t, "three voters everywhere", func() bool { return allVoters(nodes...) })
		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the node is removed", func() bool {
			return nodes[0].SetNode(t.Context(), nodes[2].ID(), catalog.Removed, true, "test") == nil
		})
		eventually(t, "its vote in the catalog is gone", func() bool {
			g, _ := nodes[0].Group(catalogGroup)
			return len(g.Members()) == 2
		})
		ended := make(chan error, 1)
		nodes[2] = l.start("n3", dirs[2], join, func(c *Config) {
			c.OnFatal = func(err error) { ended <- err }
		})
		select {
		case err := <-ended:
			if !errors.Is(err, ErrRemoved) {
				t.Error(err)
			}
		case <-time.After(30 * time.Second):
			t.Error("the removed node still runs")
		}
	})
}
