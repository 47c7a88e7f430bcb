package node

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestQuorumLossErrorNamesMissingNodes(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		a := l.start("a", t.TempDir(), "")
		defer a.Close()

		b := l.start("b", t.TempDir(), a.GossipAddr())
		c := l.start("c", t.TempDir(), a.GossipAddr())
		defer b.Close()
		defer c.Close()

		eventually(t, "all have a vote", func() bool { return allVoters(a, b, c) })
		if why := a.members.quorumLossReason(1); why != "" {
			t.Errorf("with all nodes up: %s", why)
		}

		_, _ = b.Close(), c.Close()
		const advice = "start b, c again"
		eventually(t, "the node knows why it is not ready", func() bool {
			err := a.Ready()
			return err != nil && strings.Contains(err.Error(), advice)
		})

		// The error from Ready may refer to the catalog while the node still leads the shard, so wait for it to step down.
		eventually(t, "the shard has no leader", func() bool {
			g, _ := a.Group(1)
			leader, _ := g.Leader()
			return leader == ""
		})

		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()

		_, _, err := a.Query(ctx, 1, []fsm.Call{takeCall(1, 1)})
		if !errors.Is(err, fsm.ErrNotLeader) || !strings.Contains(err.Error(), advice) {
			t.Errorf("a query: %v", err)
		}
	})
}
