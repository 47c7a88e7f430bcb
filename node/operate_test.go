package node

import (
	"errors"
	"sync/atomic"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

func TestAnUnknownCommandIsRejectedBeforeItReachesTheLog(t *testing.T) {
	n := startTestNode(t, "n1", t.TempDir(), "")
	defer n.Close()
	if _, err := n.catalog.command(t.Context(), fsm.Call{Type: catalog.TypeID, Op: 63}); !errors.Is(err, fsm.ErrTooNew) {
		t.Errorf("got error %v, want fsm.ErrTooNew", err)
	}
}

// The replicas of a drained node move to other nodes and its data is deleted. Then it can be removed, and it stops with ErrRemoved.
func TestADrainedNodeIsEmptyAndCanBeRemoved(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		first := l.start("n1", t.TempDir(), "")
		defer first.Close()

		stopped := make(chan error, 1)
		nodes := []*Node{first}
		for _, name := range []string{"n2", "n3", "n4"} {
			n := l.start(name, t.TempDir(), first.GossipAddr(), func(c *Config) {
				c.OnFatal = func(err error) {
					select {
					case stopped <- err:
					default:
					}
				}
			})

			defer n.Close()
			nodes = append(nodes, n)
		}

		fullyReplicated := func(without string) bool {
			t := first.Topology()
			for _, s := range t.Shards {
				voters := 0
				for _, r := range s.Replicas {
					if r.Role == catalog.Voter && r.Node != without {
						voters++
					}
				}

				if voters != 3 || len(s.Replicas) != 3 {
					return false
				}
			}
			return true
		}

		eventually(t, "all replicas", func() bool { return fullyReplicated("") })
		drained := nodes[3]
		eventually(t, "a share for the new node", func() bool { return placement.ReplicaCount(first.Topology(), drained.ID()) > 0 })
		if err := first.SetNode(t.Context(), drained.ID(), catalog.Removed, true, "test"); err == nil {
			t.Error("a live node was removed with its replicas")
		}

		if err := first.SetNode(t.Context(), drained.ID(), catalog.Draining, false, "test"); err != nil {
			t.Fatal(err)
		}

		eventually(t, "the replicas elsewhere", func() bool { return fullyReplicated(drained.ID()) })
		eventually(t, "no replica on the drained node", func() bool { return len(drained.replicas.all()) == 1 })

		eventually(t, "no data on the drained node", func() bool {
			for _, s := range first.Topology().Shards {
				view := drained.stores.state.Shard(s.ID).View()
				applied, err := fsm.ReadApplied(view)
				_ = view.Close()
				if err != nil || applied.Index != 0 {
					return false
				}
			}
			return true
		})

		eventually(t, "the removal", func() bool { return first.SetNode(t.Context(), drained.ID(), catalog.Removed, false, "test") == nil })
		if err := <-stopped; !errors.Is(err, ErrRemoved) {
			t.Errorf("the removed node stopped with %v, want ErrRemoved", err)
		}
	})
}

// A node that was offline is not asked to confirm the changes it missed, so applying the log must be enough to notify
// watchers.
func TestWatchersLearnOfSettingsFromTheLogAlone(t *testing.T) {
	n := startTestNode(t, "n1", t.TempDir(), "")
	defer n.Close()

	var seen atomic.Uint64
	defer n.WatchCatalog(func() {
		view := n.CatalogView()
		defer view.Close()
		revision, _ := catalog.SettingsRevision(catalog.View(view), "k")
		seen.Store(revision)
	})()

	for want := uint64(1); want <= 3; want++ {
		call := catalog.Call(catalog.OpEditSetting, catalog.SettingEdit{Kind: "k", Name: "a"})
		if _, err := n.Do(t.Context(), catalogGroup, []fsm.Call{call}); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the watcher sees the change", func() bool { return seen.Load() == want })
	}
}
