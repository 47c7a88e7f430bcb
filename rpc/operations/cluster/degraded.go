package cluster

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
)

// This file detects health issues of nodes that are running but degraded.

// gossipDetectionTime is how long gossip may take to notice that a node has stopped.
const gossipDetectionTime = 10 * time.Second

// isCutOff reports whether a node is known to be running but is unreachable from other nodes.
func (s *survey) isCutOff(id string) bool {
	if s.up(id) || len(s.cutOff[id]) == 0 {
		return len(s.cutOff[id]) > 0
	}

	// The node does not respond, but gossip considers it alive. It may have just stopped, so wait until gossip would have noticed.
	for _, other := range s.statuses {
		if other.UnresponsivePeers[id] > gossipDetectionTime {
			return true
		}
	}
	return false
}

func (s *survey) cutOffNode(n *catalog.Node) string {
	if s.isCutOff(n.ID) {
		slices.Sort(s.cutOff[n.ID])
		return fmt.Sprintf("%s is alive, but its --peer %s cannot be reached from %s: check the firewall and the network, and that the address is right",
			n.Name, n.Peer, joinNames(s.cutOff[n.ID]))
	}
	return ""
}

func (s *survey) hangingDisk(n *catalog.Node) string {
	if s.statuses[n.ID].DiskStalled {
		return fmt.Sprintf("the disk of %s has not finished a write for seconds: check its volume; the node stops if that continues", n.Name)
	}
	return ""
}

func (s *survey) slowDisk(n *catalog.Node) string {
	if s.statuses[n.ID].SlowSync > 0 {
		return fmt.Sprintf("the disk of %s takes %v for a write, so faster nodes lead if they can: find what else uses it, or replace it",
			n.Name, s.statuses[n.ID].SlowSync.Round(time.Millisecond))
	}
	return ""
}

// differentSettings returns advice about each setting whose values on different nodes are incompatible.
func (s *survey) differentSettings() (list []string) {
	nodes := make(map[string]map[string][]string) // setting -> value -> node names
	var all []nodestatus.Setting
	for i := range s.topology.Nodes {
		for _, setting := range s.statuses[s.topology.Nodes[i].ID].Settings {
			if nodes[setting.Name] == nil {
				nodes[setting.Name] = make(map[string][]string)
			}
			nodes[setting.Name][setting.Value] = append(nodes[setting.Name][setting.Value], s.topology.Nodes[i].Name)
			all = append(all, setting)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(nodes)) {
		var values []string
		incompatible := false
		for _, value := range slices.Sorted(maps.Keys(nodes[name])) {
			slices.Sort(nodes[name][value])
			values = append(values, value+" on "+joinNames(nodes[name][value]))
			incompatible = incompatible || slices.ContainsFunc(all, func(other nodestatus.Setting) bool {
				return other.Name == name && other.Value != value && !slices.Contains(other.Accepts, value)
			})
		}

		if incompatible {
			list = append(list, fmt.Sprintf("--%s must be the same on all nodes, but is %s: restart the nodes that differ with the right value", name, strings.Join(values, "; ")))
		}
	}

	return list
}

// zones returns the distinct zones of all members, sorted.
func (s *survey) zones() (zones []string) {
	for _, n := range s.topology.Members() {
		zones = append(zones, n.Zone)
	}

	slices.Sort(zones)
	return slices.Compact(zones)
}

// groupsDependingOn returns the Raft groups that would lose their quorum if a zone failed.
func (s *survey) groupsDependingOn(zone string) []uint32 {
	return s.groupsWhere(func(g *groupSurvey) bool {
		liveVotersElsewhere := 0
		for _, r := range g.replicas {
			if n, _ := s.topology.Node(r.node); r.live && n.Zone != zone {
				liveVotersElsewhere++
			}
		}
		return liveVotersElsewhere < majority(g.voters)
	})
}

// zoneMayFail reports whether the cluster survives the loss of any single zone. It returns nil with fewer than two zones.
func (s *survey) zoneMayFail() *bool {
	zones := s.zones()
	if len(zones) < 2 {
		return nil
	}
	return new(!slices.ContainsFunc(zones, func(zone string) bool { return len(s.groupsDependingOn(zone)) > 0 }))
}

func (s *survey) zoneAtRisk() (list []string) {
	zones := s.zones()
	if len(zones) < 2 {
		return nil
	}

	advice := "to survive that, a cluster needs three zones, at least three replicas, and enough nodes in each zone"
	if s.repairStatus.ZoneFaultTolerant {
		advice = "wait until replicas and votes have moved"
	}

	for _, zone := range zones {
		if groups := s.groupsDependingOn(zone); len(groups) > 0 {
			list = append(list, fmt.Sprintf("the loss of zone %q would stop %s: %s", zone, groupNames(groups), advice))
		}
	}
	return list
}
