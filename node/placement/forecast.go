package placement

import (
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// DryRun applies change to a copy of the topology and returns all the steps that Plan would then produce, assuming that
// every step succeeds.
func DryRun(t *catalog.Topology, v View, change func(*catalog.Topology)) []catalog.Step {
	next := *t
	next.Nodes = slices.Clone(t.Nodes)

	next.Shards = slices.Clone(t.Shards)
	for i := range next.Shards { // assume that running changes complete
		s := &next.Shards[i]
		s.Split = nil
		s.Replicas = slices.DeleteFunc(slices.Clone(s.Replicas), func(r catalog.Replica) bool { return r.Role == catalog.Leaving })
		for j := range s.Replicas {
			s.Replicas[j].Role = catalog.Voter
		}
	}

	if change != nil {
		change(&next)
	}

	var all []catalog.Step
	for len(all) < maxDryRunSteps {
		steps := Plan(&next, v)
		if len(steps) == 0 {
			break
		}

		for _, step := range steps {
			applyStep(&next, step)
		}
		all = append(all, steps...)
	}

	return all
}

// maxDryRunSteps bounds the length of a dry run. It is more than the largest cluster needs.
const maxDryRunSteps = 3 * catalog.MaxShards * catalog.MaxReplicas

// applyStep changes t as if the step had completed.
func applyStep(t *catalog.Topology, step catalog.Step) {
	for i := range t.Shards {
		s := &t.Shards[i]
		if s.ID != step.Shard {
			continue
		}

		s.Replicas = slices.DeleteFunc(s.Replicas, func(r catalog.Replica) bool {
			return (step.Remove && r.Node == step.Node) || (step.Replaces != "" && r.Node == step.Replaces)
		})

		if !step.Remove {
			s.Gens++
			s.Replicas = append(s.Replicas, catalog.Replica{Node: step.Node, Gen: s.Gens, Role: catalog.Voter})
		}
	}
}

// CheckRemove returns nil if a node can be removed safely, and otherwise an error that says why not. A live node must be
// drained first, because it stops when it is removed and its votes would be lost. A dead node that still has replicas can be
// removed only if force is set and each of its Raft groups has a quorum without it.
func CheckRemove(t *catalog.Topology, v View, node string, force bool) error {
	n, ok := t.Node(node)
	if !ok || n.State == catalog.Removed {
		return nil // no data is at risk; the catalog handles unknown and removed nodes
	}

	replicas := ReplicaCount(t, node)
	switch {
	case !hasReplicas(t, v, node):
		return nil
	case v.alive(node):
		return fmt.Errorf("%s is alive, holds %d replicas and may vote in the catalog: drain it first. If it has just stopped, repeat this in a few seconds", t.NodeName(node), replicas)
	case !force:
		return fmt.Errorf("%s is down and still holds %d replicas: if the machine is gone for good, use --force", t.NodeName(node), replicas)
	}

	// Each group needs a majority to remove the dead replica.
	for i := range t.Shards {
		if _, has := t.Shards[i].ReplicaOn(node); has && !shardHasQuorum(&t.Shards[i], v) {
			return fmt.Errorf("shard %d has no majority without %s: start that node, or others that hold the shard; if that is impossible, see holdfast cluster recover --help", t.Shards[i].ID, t.NodeName(node))
		}
	}

	if !catalogHasQuorum(v) {
		return fmt.Errorf("the catalog has no majority without %s: start that node, or others that are down; if that is impossible, see holdfast cluster recover --help", t.NodeName(node))
	}
	return nil
}

// shardHasQuorum reports whether a shard can certainly commit a membership change: a majority of its voters is alive, even
// if all dead replicas that are joining or leaving are counted as voters.
func shardHasQuorum(s *catalog.Shard, v View) bool {
	voters := 0
	alive := 0
	for _, r := range s.Replicas {
		switch {
		case !v.alive(r.Node):
			voters++
		case r.Role == catalog.Voter:
			voters++
			alive++
		}
	}
	return alive*2 > voters
}

// catalogHasQuorum reports whether a majority of the catalog's voters is alive.
func catalogHasQuorum(v View) bool {
	voters := 0
	alive := 0
	for node, votes := range v.Catalog {
		if votes {
			voters++
			if v.alive(node) {
				alive++
			}
		}
	}
	return alive*2 > voters
}
