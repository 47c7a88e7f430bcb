package cluster

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/certs"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// States of a cluster.
const (
	stateHealthy         = "healthy"
	stateDegraded        = "degraded"
	stateUnderReplicated = "under_replicated"
	stateUnavailable     = "unavailable"
)

// health returns the cluster's health according to the survey and the warnings of services.
func (s *survey) health(warnings []serve.HealthIssue) *pb.ClusterHealth {
	h := &pb.ClusterHealth{State: stateHealthy, ZoneMayFail: s.zoneMayFail()}
	tolerableFailures := s.tolerableFailuresForClients()
	for i := range s.groups {
		g := &s.groups[i]
		tolerableFailures = min(tolerableFailures, g.spareVoters())

		switch {
		case g.leader == "" || g.halted || g.rewinding || g.serving < majority(g.voters) || s.restore.Phase != fsm.Idle:
			h.State = stateUnavailable
			tolerableFailures = 0
		case !g.healthy() && h.State == stateHealthy:
			h.State = stateUnderReplicated
		}
	}

	h.MayFail = uint32(max(tolerableFailures, 0))
	add := func(kind string, warning bool, advice []string) {
		for _, text := range advice {
			h.Findings, h.Advice = append(h.Findings, &pb.HealthFinding{Kind: kind, Warning: warning, Advice: text}), append(h.Advice, text)
		}
	}

	// These issues explain why Raft groups are unhealthy. If all groups are healthy, they only concern nodes that the cluster
	// does not depend on, so they are reported as warnings.
	groupsHealthy := h.State == stateHealthy
	add("halted", groupsHealthy, s.halts())
	add("no_majority", groupsHealthy, s.lostMajorities())
	add("no_leader", groupsHealthy, s.elections())
	add("restore_unfinished", groupsHealthy, s.unfinishedRestore())
	add("time_rewinding", groupsHealthy, s.rewinds())
	add("node_down", groupsHealthy, s.perNode(s.downNode))
	add("gossip_unreachable", groupsHealthy, s.perNode(s.gossipUnreachableNode))
	add("too_few_nodes", groupsHealthy, s.tooFewNodes())
	add("peer_unreachable", false, s.perNode(s.cutOffNode))
	add("disk_full", groupsHealthy, s.perNode(s.fullDisk))
	add("disk_hangs", groupsHealthy, s.perNode(s.hangingDisk))
	add("replica_behind", groupsHealthy, s.laggingNodes())

	if len(h.Findings) == 0 && !groupsHealthy {
		add("replicas_missing", false, s.missingReplicas())
	}

	add("clock_wrong", false, s.wrongClocks())
	add("shard_time", false, s.wrongShardTimes())
	add("certificate_expired", false, s.expiredCertificates())
	add("settings_differ", false, s.differentSettings())

	if groupsHealthy { // otherwise the issues above already explain the risk
		add("zone_at_risk", !s.repairStatus.ZoneFaultTolerant, s.zoneAtRisk())
	}

	add("disk_slow", true, s.perNode(s.slowDisk))
	add("work_paused", true, s.pausedDeliveries())

	for _, w := range warnings {
		add(w.Kind, true, []string{w.Advice})
	}

	add("split_unfinished", true, unfinishedSplits(s.topology))
	add("certificate_expires", true, s.expiringCertificates())
	add("upgrade_unfinished", true, s.olderNodes())
	add("upgrade_held", true, s.heldUpgrade())

	if h.State == stateHealthy && slices.ContainsFunc(h.Findings, func(f *pb.HealthFinding) bool { return !f.Warning }) {
		h.State = stateDegraded
	}

	h.Healthy = h.State == stateHealthy
	return h
}

// perNode runs a health check for each node and collects its advice. The check returns "" for a node without the issue.
func (s *survey) perNode(check func(*catalog.Node) string) (list []string) {
	for i := range s.topology.Nodes {
		if advice := check(&s.topology.Nodes[i]); advice != "" {
			list = append(list, advice)
		}
	}
	return list
}

// lostMajorities returns advice about groups that have lost their quorum, naming the nodes that must be restarted.
func (s *survey) lostMajorities() []string {
	groups := s.groupsWhere(s.lacksQuorum)
	if len(groups) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("no majority of voters in %s: start %s again; if that is impossible, see holdfast cluster recover --help",
		groupNames(groups), joinNames(s.neededForMajority()))}
}

// neededForMajority returns the sorted names of the nodes that are unreachable voters of a group that has lost its quorum.
func (s *survey) neededForMajority() (names []string) {
	for i := range s.groups {
		if g := &s.groups[i]; s.lacksQuorum(g) {
			names = append(names, s.unreachableVoters(g)...)
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// unreachableVoters returns the names of nodes that have a voter of the group and do not respond.
func (s *survey) unreachableVoters(g *groupSurvey) (names []string) {
	for _, r := range g.replicas {
		if r.role == "voter" && !s.up(r.node) {
			names = append(names, s.name(r.node))
		}
	}
	return names
}

// lacksQuorum reports whether so many voters of the group are unreachable that it has lost its quorum.
func (s *survey) lacksQuorum(g *groupSurvey) bool {
	return g.voters > 0 && g.voters-len(s.unreachableVoters(g)) < majority(g.voters)
}

// elections returns advice about groups that have a majority but no leader yet.
func (s *survey) elections() []string {
	groups := s.groupsWhere(func(g *groupSurvey) bool { return g.leader == "" && !s.lacksQuorum(g) })
	if len(groups) == 0 {
		return nil
	}
	return []string{"no leader yet in " + groupNames(groups) + ": wait for the election"}
}

// downNode returns advice about a node that does not respond.
func (s *survey) downNode(n *catalog.Node) string {
	if n.State == catalog.Removed || s.up(n.ID) || s.isCutOff(n.ID) {
		return ""
	}

	downtime := s.repairStatus.DownFor[n.ID]
	since := "does not respond"
	if downtime >= time.Second {
		since = "has been down for " + formatSeconds(downtime)
	}

	advice := fmt.Sprintf("%s %s: %s", n.Name, since, s.downNodeAdvice(n, downtime))
	if !s.deadInGossip[n.ID] {
		advice += fmt.Sprintf(". If it is running, check that its --peer %s can be reached", n.Peer)
	}
	return advice
}

// downNodeAdvice describes what will happen to the replicas of a node that is down, and what the operator should do.
func (s *survey) downNodeAdvice(n *catalog.Node, downtime time.Duration) string {
	remove := "holdfast cluster remove " + n.Name
	switch {
	case !s.hasReplicas(n.ID):
		return "the cluster does not need its data; start it again or remove it with " + remove
	case slices.Contains(s.neededForMajority(), n.Name):
		return "start it again with its data; a node with an empty data directory cannot restore a majority"
	case s.eligibleNodes() < s.topology.Cluster.Replicas:
		return "no other node can take its replicas; start it again. If its data is gone, start it with --join, its name and an empty data directory"
	case n.State == catalog.Draining:
		return "its replicas are being replaced"
	case s.repairStatus.RepairAfter == 0:
		return fmt.Sprintf("it is not replaced automatically; start it again or, if it is gone for good, use %s --force", remove)
	case s.repairStatus.Partitioned:
		return fmt.Sprintf("too many nodes are down to replace one automatically; start it again or, if it is gone for good, use %s --force", remove)
	case s.repairStatus.RepairAfter-downtime >= time.Second:
		return fmt.Sprintf("it is replaced in %s unless it comes back", formatSeconds(s.repairStatus.RepairAfter-downtime))
	}

	return "its replicas are being replaced"
}

// gossipUnreachableNode returns advice about a node that responds although gossip considers it dead.
func (s *survey) gossipUnreachableNode(n *catalog.Node) string {
	if s.up(n.ID) && s.deadInGossip[n.ID] {
		return n.Name + " responds, but gossip has not found it yet: wait a moment. If this does not change, check that UDP and TCP packets reach its --gossip address"
	}
	return ""
}

// hasReplicas reports whether a node is a voter of the catalog or has a replica of any shard.
func (s *survey) hasReplicas(node string) bool {
	return slices.ContainsFunc(s.groups, func(g groupSurvey) bool {
		return slices.ContainsFunc(g.replicas, func(r replicaSurvey) bool {
			return r.node == node && (r.role == "voter" || g.id != serve.CatalogGroup)
		})
	})
}

// eligibleNodes returns the number of reachable nodes that have replicas or are eligible for them.
func (s *survey) eligibleNodes() int {
	count := 0
	for i := range s.topology.Nodes {
		if n := &s.topology.Nodes[i]; n.State == catalog.Active && s.up(n.ID) && (!s.statuses[n.ID].DiskFull || s.hasReplicas(n.ID)) {
			count++
		}
	}
	return count
}

func (s *survey) tooFewNodes() []string {
	active := activeNodes(s.topology)
	want := s.topology.Cluster.Replicas
	if active >= want {
		return nil
	}

	return []string{fmt.Sprintf("every shard needs %d replicas, but only %s: add %s, or run holdfast cluster replicas %d",
		want, plural(active, "node can have one", "nodes can have one"), plural(want-active, "node", "nodes"), max(active, 1))}
}

func (s *survey) fullDisk(n *catalog.Node) string {
	switch status := s.statuses[n.ID]; {
	case status.DiskFull:
		return fmt.Sprintf("the disk of %s is nearly full, so new data may be rejected: delete data or add disk space", n.Name)
	case status.DiskLow:
		return fmt.Sprintf("the disk of %s is low on space, so tasks, links and other bulk data may be rejected: delete data or add disk space", n.Name)
	case status.DiskTight:
		return fmt.Sprintf("the disk of %s is filling up, so events and uploads without an API key may be rejected: delete data or add disk space", n.Name)
	}
	return ""
}

func (s *survey) unfinishedRestore() []string {
	if s.restore.Phase == fsm.Idle {
		return nil
	}
	return []string{"a restore is unfinished, so its data types are unavailable: if it was interrupted, run it again or use holdfast backup abort"}
}

func (s *survey) pausedDeliveries() []string {
	isHeld := func(t fsm.RestoredType) bool { return t.Held }
	if !s.restore.Held && !slices.ContainsFunc(s.restore.Restored, isHeld) {
		return nil
	}
	return []string{"deliveries are paused after a restore: holdfast backup status lists them; when the old cluster has stopped, run holdfast backup resume"}
}

// tolerableFailuresForClients returns how many nodes can fail while clients can still connect to at least one. This can be fewer than the quorums
// tolerate, because a node with an expired certificate still votes but cannot serve clients.
func (s *survey) tolerableFailuresForClients() int {
	usable := 0
	for _, status := range s.statuses {
		if !status.CertificateExpired {
			usable++
		}
	}
	return usable - 1
}

func (s *survey) expiredCertificates() []string {
	return s.certificateAdvice("expired", func(left time.Duration) bool { return left < 0 })
}

func (s *survey) expiringCertificates() []string {
	return s.certificateAdvice("expires", func(left time.Duration) bool { return left >= 0 && left < certs.ExpiryWarning })
}

// certificateAdvice returns advice for each node for which matches returns true. matches receives the time left until the node's first
// certificate expires.
func (s *survey) certificateAdvice(verb string, matches func(left time.Duration) bool) []string {
	var list []string
	for i := range s.topology.Nodes {
		n := &s.topology.Nodes[i]
		if expiry := s.statuses[n.ID].CertificateExpiry; !expiry.IsZero() && matches(time.Until(expiry)) {
			list = append(list, fmt.Sprintf("a certificate of %s %s at %s: replace the file that its log names", n.Name, verb, expiry.UTC().Format(time.RFC3339)))
		}
	}
	return list
}

// laggingNodes returns advice about nodes whose voters lag too far behind the leader.
func (s *survey) laggingNodes() []string {
	lags := make(map[string][]uint64) // by node id
	for _, g := range s.groups {
		for _, r := range g.replicas {
			if r.role == "voter" && r.Halted == nil && r.lag > maxLag && len(s.cutOff[r.node]) == 0 {
				lags[r.node] = append(lags[r.node], r.lag)
			}
		}
	}

	var list []string
	for _, n := range s.topology.Nodes {
		if lag := lags[n.ID]; len(lag) > 0 {
			list = append(list, fmt.Sprintf("%s is up to %d entries behind in %s: it is catching up", n.Name, slices.Max(lag), plural(len(lag), "shard", "shards")))
		}
	}
	return list
}

// missingReplicas returns advice about groups that are still receiving replicas.
func (s *survey) missingReplicas() []string {
	groups := s.groupsWhere(func(g *groupSurvey) bool { return !g.healthy() })
	return []string{"replicas are missing in " + groupNames(groups) + ": wait until they have been copied"}
}

// groupNames returns the names of groups for use in a sentence, such as "the catalog and shards 1, 2 and 3".
func groupNames(ids []uint32) string {
	var parts, shards []string
	for _, id := range ids {
		if id == serve.CatalogGroup {
			parts = append(parts, "the catalog")
		} else {
			shards = append(shards, strconv.Itoa(int(id)))
		}
	}

	switch len(shards) {
	case 0:
	case 1:
		parts = append(parts, "shard "+shards[0])
	default:
		parts = append(parts, "shards "+joinNames(shards))
	}
	return strings.Join(parts, " and ")
}

// joinNames joins names for use in a sentence. If there are more than four, it lists the first three, followed by "and N more".
func joinNames(names []string) string {
	const maxNames = 4
	if len(names) > maxNames {
		names = append(slices.Clone(names[:maxNames-1]), fmt.Sprintf("%d more", len(names)-maxNames+1))
	}
	return serve.JoinWords(names, "and")
}

func plural(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

// formatSeconds formats a duration in whole seconds, such as 4m20s.
func formatSeconds(d time.Duration) string { return d.Round(time.Second).String() }
