package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

func TestIdentityStopsExpelledNode(t *testing.T) {
	for name, tt := range map[string]struct {
		reason      error
		want        error
		wantRetract bool
	}{
		"removed":    {raftnet.ErrRemoved, ErrRemoved, false},
		"older copy": {raftnet.ErrStaleDataDir, ErrStaleDataDir, true},
	} {
		t.Run(name, func(t *testing.T) {
			var failure error
			retracted := false
			id := &identity{retractLineage: func() { retracted = true }}

			// The process exits in fatal, so the lineage must be retracted before.
			id.fatal = func(err error) {
				failure = err
				if retracted != tt.wantRetract {
					t.Errorf("lineage retracted = %t, want %t", retracted, tt.wantRetract)
				}
			}

			id.expelled(fmt.Errorf("dial: %w", tt.reason))
			if !errors.Is(failure, tt.want) {
				t.Errorf("fatal error = %v, want %v", failure, tt.want)
			}
		})
	}
}

func TestIdentityDetectsAccidentalBootstrap(t *testing.T) {
	missing := gossip.MissingMember{ClusterID: "old", Name: "node-a"}
	signedWith := func(secret string) gossip.MissingMember {
		m := missing
		m.Proof = joinProof(secret, proofOfMissing, m.ClusterID, m.Name)
		return m
	}

	for name, tt := range map[string]struct {
		clusterID        string
		peers            int
		restore          fsm.Restore
		distrustLoopback bool
		message          gossip.MissingMember
		wantStop         bool
	}{
		"alone":             {clusterID: "new", message: missing, wantStop: true},
		"valid proof":       {clusterID: "new", message: signedWith("secret"), distrustLoopback: true, wantStop: true},
		"forged proof":      {clusterID: "new", message: signedWith("guess"), distrustLoopback: true},
		"has a peer":        {clusterID: "new", message: missing, peers: 1},
		"another name":      {clusterID: "new", message: gossip.MissingMember{ClusterID: "old", Name: "node-b"}},
		"same cluster":      {clusterID: "old", message: missing},
		"recovered cluster": {clusterID: clusterid.Recovered("old", "plan"), message: missing},
		"restored backup":   {clusterID: "new", message: missing, restore: fsm.Restore{Base: 100}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				topology := &catalog.Topology{Cluster: catalog.Cluster{ID: tt.clusterID}, Nodes: threeNodes().Nodes[:1+tt.peers]}
				state := openMemState(t).Shard(catalogGroup)
				putRow(t, state, []byte(fsm.KeyRestore), tt.restore.Append(nil))

				var failures []error
				id := &identity{
					name: "node-a", dirPath: "/data", secret: "secret", distrustLoopback: tt.distrustLoopback,
					topology:    func() *catalog.Topology { return topology },
					catalogView: viewOf(state),
					fatal:       func(err error) { failures = append(failures, err) },
				}

				// Peers repeat the message, but the node stops only once.
				id.handleMissingMember(tt.message)
				id.handleMissingMember(tt.message)

				switch {
				case !tt.wantStop:
					if len(failures) > 0 {
						t.Errorf("fatal errors = %v, want none", failures)
					}
				case len(failures) != 1:
					t.Errorf("fatal errors = %v, want one", failures)
				case !errors.Is(failures[0], ErrSecondCluster) || !strings.Contains(failures[0].Error(), "Keep /data"):
					t.Errorf("fatal error = %v, want ErrSecondCluster with the data directory", failures[0])
				}
			})
		})
	}
}
