package catalog

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// OpRecover is the command that OfflineType adds. It is applied directly to the state and never enters a Raft log.
const OpRecover = 63

// OfflineType returns Type extended with OpRecover. Disaster recovery uses it on the data directory of a stopped node.
func OfflineType(kinds ...SettingOwner) fsm.Type {
	t := Type(kinds...)
	t.Ops = append(t.Ops, fsm.Command(OpRecover, "recover", recoverCluster))
	return t
}

// Recover is the request of OpRecover. It gives the cluster a new id, removes all nodes but the survivors, and leaves each
// shard with one replica.
type Recover struct {
	ClusterID string
	Survivors []string // node ids
	Shards    []Shard  // the new shard records, which replace all existing ones
}

// A recovery skips the epochs and policy numbers that lost log entries may have used. Reusing them would be unsafe, because
// SDKs prefer the shard map with the highest epoch, and shards key their rate-limit counters by policy number.
const skippedEpochs, skippedPolicies = 1 << 20, 1 << 16

func recoverCluster(tx *fsm.Tx, req *Body[Recover]) (none Body[Empty], _ error) {
	t, _, err := ReadTopology(tx, nil)
	if err != nil {
		return none, err
	}

	c := t.Cluster
	for _, n := range t.Nodes {
		if slices.Contains(req.V.Survivors, n.ID) {
			n.State, n.Level = Active, tx.Level() // the recovery writes records in the formats of this feature level
		} else if n.State != Removed {
			n.State = Removed
			recordEvent(tx, &c, Event{Node: n.ID, What: "node removed", Reason: "the cluster was recovered without it"})
		}
		set(tx, []byte(prefixNode+n.ID), n)
	}

	old := make(map[uint32]Shard)
	for _, s := range t.Shards {
		old[s.ID] = s
		tx.Delete(numberedKey(prefixShard, s.ID))
	}

	for _, s := range req.V.Shards {
		s.Epoch = old[s.ID].Epoch + 1
		s.Gens = max(s.Gens, old[s.ID].Gens)
		set(tx, numberedKey(prefixShard, s.ID), s)
	}

	c.Shards = uint32(len(req.V.Shards))
	recordEvent(tx, &c, Event{What: "cluster recovered", Reason: "cluster " + c.ID + " lost a majority"})
	c.ID = req.V.ClusterID
	c.Epoch += skippedEpochs
	c.Policies += skippedPolicies
	set(tx, []byte(keyCluster), c)
	return none, nil
}
