package node

import (
	"crypto/ed25519"
	"testing"

	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

func startGossip(t *testing.T, clusterID string) *gossip.Gossip {
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	g, err := gossip.Start(gossip.Config{
		NodeID: datadir.NewID(), Bind: "127.0.0.1:0", Identity: private, Meta: gossip.Meta{ClusterID: clusterID, Key: raftnet.EncodePublicKey(public)},
		KeyOf: func(string) (string, bool) { return "", false }, OnChange: func() {}, Logger: testLogger(t.Name()),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = g.Close() })
	return g
}

func TestBootstrapRequiresAllSeedNodesToBeNew(t *testing.T) {
	t.Parallel()
	n := &joiner{cfg: &Config{}, gossip: startGossip(t, "")}
	second := startGossip(t, "").Addr()
	with := func(third string) bool {
		n.cfg.Join = []string{n.gossip.Addr(), second, third}
		return n.allNew()
	}
	if with(second) {
		t.Error("allNew = true although two addresses belong to the same node")
	}

	third := startGossip(t, "").Addr()
	eventually(t, "three new nodes are enough", func() bool { return with(third) })
	if with("127.0.0.1:1") {
		t.Error("allNew = true although a node is unreachable")
	}
	if with(startGossip(t, "old").Addr()) {
		t.Error("allNew = true although a node belongs to a cluster")
	}
}
