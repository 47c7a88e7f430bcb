package catalog

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
)

// SetNode is the command that changes the state of a member to Active, Draining or Removed.
type SetNode struct {
	Node  string // id
	State NodeState
	// Reason is recorded with the event.
	Reason string
}

func setNode(tx *fsm.Tx, req *Body[SetNode]) (Body[Node], error) {
	c, err := cluster(tx)
	if err != nil {
		return Body[Node]{}, err
	}

	n, found, err := get[Node](tx, []byte(prefixNode+req.V.Node))
	switch {
	case err != nil:
		return Body[Node]{}, err
	case !found:
		return Body[Node]{}, fsm.Errorf(fsm.NotFound, "no node %s", req.V.Node)
	case n.State == req.V.State:
		return Body[Node]{n}, nil
	case n.State == Removed:
		return Body[Node]{}, fsm.Errorf(fsm.Conflict, "node %s was removed", n.ID)
	case req.V.State != Active && req.V.State != Draining && req.V.State != Removed:
		return Body[Node]{}, fsm.Errorf(fsm.Invalid, "a node cannot be made %+q", req.V.State)
	}

	if n.State == Active {
		nodes, err := under[Node](tx, prefixNode)
		if err != nil {
			return Body[Node]{}, err
		}
		if !slices.ContainsFunc(nodes, func(other Node) bool { return other.ID != n.ID && other.State == Active }) {
			return Body[Node]{}, fsm.Errorf(fsm.Conflict, "node %s is the last one that takes replicas", n.ID)
		}
	}

	n.State = req.V.State
	putCluster(tx, c, Event{Node: n.ID, What: "node " + string(n.State), Reason: req.V.Reason})
	set(tx, []byte(prefixNode+n.ID), n)
	return Body[Node]{n}, nil
}

// SetCluster changes settings of the cluster. A zero field leaves its setting unchanged.
type SetCluster struct {
	Replicas int `json:",omitempty"`
	// RepairAfter is the new Cluster.RepairAfter.
	RepairAfter fsm.Millis `json:",omitempty"`
	AutoSplit   AutoSplit  `json:",omitzero"`
	Reason      string
}

// MaxReplicas is the maximum number of voters of a shard.
const MaxReplicas = 9

func setCluster(tx *fsm.Tx, req *Body[SetCluster]) (Body[Cluster], error) {
	c, err := cluster(tx)
	if err != nil {
		return Body[Cluster]{}, err
	}
	if req.V.Replicas < 0 || req.V.Replicas > MaxReplicas {
		return Body[Cluster]{}, fsm.Errorf(fsm.Invalid, "a shard has 1 to %d replicas", MaxReplicas)
	}

	old := c
	c.Replicas = cmp.Or(req.V.Replicas, c.Replicas)
	c.RepairAfter = cmp.Or(req.V.RepairAfter, c.RepairAfter)

	c.AutoSplit = c.AutoSplit.Merge(req.V.AutoSplit)
	if c == old {
		return Body[Cluster]{c}, nil
	}

	recordEvent(tx, &c, Event{What: "settings changed", Reason: req.V.Reason})
	c.Epoch++
	set(tx, []byte(keyCluster), c)
	return Body[Cluster]{c}, nil
}

// Event is an entry in the cluster's event log. It records a change to nodes, replicas or settings, and the reason for the change.
type Event struct {
	Number uint64
	At     fsm.Time
	Shard  uint32 `json:",omitempty"` // 0 if the event concerns a node or the cluster
	Node   string `json:",omitempty"` // id
	What   string
	Reason string
}

// MaxEvents is the number of events that the catalog keeps.
const MaxEvents = 1000

// recordEvent stores an event in the ring buffer of events and increments c.Events. The caller must store c.
func recordEvent(tx *fsm.Tx, c *Cluster, e Event) {
	c.Events++
	e.Number, e.At = c.Events, tx.Now()
	set(tx, numberedKey(prefixEvent, uint32(e.Number%MaxEvents)), e)
}

// events returns the latest events, newest first.
func events(v *fsm.View, req *Body[Page]) (Body[[]Event], error) {
	list := []Event{}
	err := each(v, []byte(prefixEvent), prefixEnd([]byte(prefixEvent)), func(_ []byte, e Event) bool {
		list = append(list, e)
		return true
	})

	slices.SortFunc(list, func(a, b Event) int { return int(int64(b.Number) - int64(a.Number)) })
	return Body[[]Event]{list[:min(len(list), req.V.size())]}, err
}
