package backup

import (
	"context"
	"encoding/json"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// staleNode learns of a split only from CatchUp, as it does while the catalog has not recorded the split.
type staleNode struct {
	Node
	known, actual []catalog.Shard
}

func (n *staleNode) Topology() *catalog.Topology { return &catalog.Topology{Shards: n.known} }

func (n *staleNode) CatchUp(context.Context, uint32) error {
	n.known = n.actual
	return nil
}

func (*staleNode) EncryptionKey() (uint32, bool) { return 0, false }

func (*staleNode) Broadcast(context.Context, string, []byte) bool { return true }

func (*staleNode) CallLeader(context.Context, uint32, string, []byte, bool) ([]byte, error) {
	return json.Marshal(leader{})
}

func (n *staleNode) CallNode(_ context.Context, _, _ string, body []byte) ([]byte, error) {
	var req request
	if err := json.Unmarshal(body, &req); err != nil {
		return nil, err
	}
	if req.Group == 0 {
		return json.Marshal(pinned{Level: fsm.Level})
	}
	return json.Marshal(pinned{Slots: n.actual[req.Group-1].Slots()})
}

func TestCutIncludesShardFromUnrecordedSplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := service{node: &staleNode{
			known:  []catalog.Shard{{ID: 1, Last: 99}},
			actual: []catalog.Shard{{ID: 1, Last: 49}, {ID: 2, First: 50, Last: 99}},
		}}

		c, err := s.cut(t.Context(), true)
		if err != nil {
			t.Fatal(err)
		}

		if got := c.header.Shards; len(got) != 3 || got[1].LastSlot != 49 || got[2].FirstSlot != 50 {
			t.Errorf("got %v, want the catalog, the parent shard and the child shard", got)
		}
	})
}
