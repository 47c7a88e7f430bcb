package catalog

import "github.com/holdfastdb/holdfast/fsm"

// The commands in this file record the operators' leader preferences. The preferences are not enforced: any voter can still be
// elected.

// SetLeaderZone changes Cluster.LeaderZone.
type SetLeaderZone struct{ Zone, Reason string }

func setLeaderZone(tx *fsm.Tx, req *Body[SetLeaderZone]) (none Body[Empty], _ error) {
	c, err := cluster(tx)
	if err != nil || c.LeaderZone == req.V.Zone {
		return none, err
	}

	c.LeaderZone = req.V.Zone
	putCluster(tx, c, Event{What: "settings changed", Reason: req.V.Reason})
	return none, nil
}

// SetNoLeaders changes Node.NoLeaders.
type SetNoLeaders struct {
	Node      string // id
	NoLeaders bool
	Reason    string
}

func setNoLeaders(tx *fsm.Tx, req *Body[SetNoLeaders]) (none Body[Empty], _ error) {
	c, err := cluster(tx)
	if err != nil {
		return none, err
	}

	n, found, err := get[Node](tx, []byte(prefixNode+req.V.Node))
	switch {
	case err != nil:
		return none, err
	case !found || n.State == Removed:
		return none, fsm.Errorf(fsm.NotFound, "no node %s", req.V.Node)
	case n.NoLeaders == req.V.NoLeaders:
		return none, nil
	}

	n.NoLeaders = req.V.NoLeaders
	set(tx, []byte(prefixNode+n.ID), n)
	what := "node may lead"
	if n.NoLeaders {
		what = "leaders drained"
	}

	putCluster(tx, c, Event{Node: n.ID, What: what, Reason: req.V.Reason})
	return none, nil
}

// PinLeader changes Shard.Leader, or Cluster.CatalogLeader if Shard is 0.
type PinLeader struct {
	Shard  uint32
	Node   string // id, or "" to let the cluster choose again
	Reason string
}

func pinLeader(tx *fsm.Tx, req *Body[PinLeader]) (none Body[Empty], _ error) {
	c, err := cluster(tx)
	if err != nil {
		return none, err
	}

	s, found, err := get[Shard](tx, numberedKey(prefixShard, req.V.Shard))
	switch {
	case err != nil:
		return none, err
	case req.V.Shard == 0:
		c.CatalogLeader = req.V.Node
	case !found:
		return none, fsm.Errorf(fsm.NotFound, "no shard %d", req.V.Shard)
	default:
		s.Leader = req.V.Node // keep the shard's epoch, so that replica changes planned at this epoch remain valid
		set(tx, numberedKey(prefixShard, s.ID), s)
	}

	what := "leader pinned"
	if req.V.Node == "" {
		what = "leader released"
	}

	putCluster(tx, c, Event{Shard: req.V.Shard, Node: req.V.Node, What: what, Reason: req.V.Reason})
	return none, nil
}

// putCluster increments the cluster's epoch, records the event and stores the cluster record.
func putCluster(tx *fsm.Tx, c Cluster, e Event) {
	recordEvent(tx, &c, e)
	c.Epoch++
	set(tx, []byte(keyCluster), c)
}

// PinnedLeader returns the id of the node that an operator has chosen to lead a Raft group, or "". Group 0 is the catalog.
func (t *Topology) PinnedLeader(group uint32) string {
	if group == 0 {
		return t.Cluster.CatalogLeader
	}

	s, _ := t.Shard(group)
	return s.Leader
}
