package node

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestNodeRemovedOfflineStopsAfterLosingCatalogVote(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes := make([]*Node, 3)
		dirs := make([]string, 3)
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

// The node's own copy of the catalog does not say that it was removed, so it must find out from the others.
func TestNodeRemovedOfflineLearnsOfRemovalFromPeers(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
		nodes := []*Node{l.start("n1", dirs[0], "")}
		for i := 1; i < 3; i++ {
			nodes = append(nodes, l.start(fmt.Sprint("n", i+1), dirs[i], nodes[0].gossip.Addr()))
		}

		eventually(t, "three voters everywhere", func() bool { return allVoters(nodes...) })
		gone := nodes[2].ID()
		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}
		defer nodes[0].Close()
		defer nodes[1].Close()

		eventually(t, "it is removed", func() bool {
			return nodes[0].SetNode(t.Context(), gone, catalog.Removed, true, "a test") == nil
		})

		reasons := make(chan error, 100)
		back := l.start("n3", dirs[2], nodes[0].gossip.Addr(), func(cfg *Config) { cfg.OnFatal = func(err error) { reasons <- err } })
		defer back.Close()

		if reason := <-reasons; !errors.Is(reason, ErrRemoved) {
			t.Errorf("stopped with %v, want ErrRemoved", reason)
		}
	})
}
