package node

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// outage is the error of a request to a shard that has too few voters up, or has halted.
type outage struct {
	group uint32
	why   string
	error // the error of the last attempt
}

func (e *outage) Error() string {
	text := fmt.Sprintf("shard %d %s", e.group, e.why)
	if errors.Is(e.error, fsm.ErrOutcomeUnknown) {
		return fsm.ErrOutcomeUnknown.Error() + ": " + text
	}
	return text
}

func (e *outage) Unwrap() error { return e.error }

// withCause adds to the error of a request that its group has no majority or has halted, if that is the case.
func (n *Node) withCause(group uint32, err error) error {
	if !errors.Is(err, fsm.ErrNotLeader) && !errors.Is(err, fsm.ErrOutcomeUnknown) {
		return err
	}
	if why := n.withoutMajority(group); why != "" {
		return &outage{group, "has no majority: " + why, err}
	}
	if why := n.haltOf(group); why != "" {
		return &outage{group, why, err}
	}
	return err
}

// withoutMajority returns an empty string if enough voters of a group are up to elect a leader. Otherwise it returns
// which voters are missing and what to do.
func (n *Node) withoutMajority(group uint32) string {
	t := n.topology.Load()
	if t == nil {
		return ""
	}
	var up, down []string
	for _, id := range n.voters(group, t) {
		name := id
		if node, ok := t.Node(id); ok {
			name = node.Name
		}
		if n.alive(id) {
			up = append(up, name)
		} else {
			down = append(down, name)
		}
	}
	slices.Sort(down)
	all := len(up) + len(down)
	if len(up) > all/2 || all == 0 {
		return ""
	}
	return fmt.Sprintf("%d of %d voters up, %d needed: start %s again; if that is impossible, see holdfast cluster recover --help", len(up), all, all/2+1, strings.Join(down, ", "))
}

// voters returns the nodes that vote in a group, according to this node's replica or, if it has none, the catalog.
func (n *Node) voters(group uint32, t *catalog.Topology) (nodeIDs []string) {
	if g, ok := n.Group(group); ok {
		for _, m := range g.Members() {
			if m.Voter {
				nodeIDs = append(nodeIDs, nodeOf(m.ReplicaID))
			}
		}
		return nodeIDs
	}
	for i := range t.Shards {
		for _, r := range t.Shards[i].Replicas {
			if t.Shards[i].ID == group && r.Role == catalog.Voter {
				nodeIDs = append(nodeIDs, r.Node)
			}
		}
	}
	return nodeIDs
}
