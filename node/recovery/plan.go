// Package recovery implements disaster recovery for a cluster that has permanently lost the quorum of a Raft group.
//
// Each surviving node is stopped and describes its replicas in a Report. The Plan depends only on the reports, so all
// machines compute the same plan without communicating. The plan makes the most up-to-date replica of each group its only
// voter. Once the cluster runs again, normal replica placement restores the replication factor.
package recovery

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

// Report describes the data directory of a survivor. It contains no secrets and no user data.
type Report struct {
	Level   int    `json:"level"` // feature level of the binary that wrote the report
	Cluster string `json:"cluster_id"`
	Node    string `json:"node_id"`
	// ClusterLevel, Epoch, Members, Shards and Splits come from the node's catalog. Members maps node ids to names.
	ClusterLevel int                `json:"cluster_level"`
	Epoch        uint64             `json:"epoch"`
	Members      map[string]string  `json:"members"`
	Shards       []uint32           `json:"shards"`
	Splits       []fsm.SplitSpec    `json:"splits,omitempty"`
	Replicas     map[uint32]Replica `json:"replicas"` // by group
}

// Replica describes a replica as of its last Raft log entry, which may not be committed.
type Replica struct {
	Gen    uint32   `json:"generation"`
	Index  uint64   `json:"index"`
	Term   uint64   `json:"term"`
	Time   fsm.Time `json:"time_ms"`
	Voters []string `json:"voters"` // replica ids
	// Splits holds the last split in the applied state, and all later splits in the log. LastChild is the id of the shard
	// created by the last applied split.
	Splits    []fsm.SplitSpec `json:"splits,omitempty"`
	LastChild uint32          `json:"last_child,omitempty"`
}

// Loss says which acknowledged writes of a group may be lost.
type Loss string

// The kinds of loss.
const (
	LossNone   Loss = "nothing"    // a majority of the voters survived
	LossRecent Loss = "recent"     // writes after the last surviving log entry may be lost
	LossAll    Loss = "everything" // no replica survived, and the shard starts empty
)

// Plan describes the cluster after the recovery.
type Plan struct {
	// Code is a hash of the reports. It is part of Cluster, so nodes with different plans reject each other.
	Code      string   `json:"code"`
	Cluster   string   `json:"new_cluster_id"`
	Survivors []string `json:"survivors"` // names of the surviving nodes
	Removed   []string `json:"removed"`   // names of the lost nodes, which the recovery removes
	Groups    []Group  `json:"shards"`    // the catalog is first
	// PreviousLevel is 0 unless the recovery raises the cluster's feature level. In that case it is the old level, and the
	// cluster can no longer be downgraded to it.
	PreviousLevel int `json:"ends_level,omitempty"`
	// Skipped describes the commands that Rewrite could not apply.
	Skipped []string `json:"skipped,omitempty"`
	// SkipFailing lets Rewrite skip failing commands even if another survivor may be able to apply them.
	SkipFailing bool `json:"-"`

	reports []Report
}

// Group is the plan for a shard or the catalog.
type Group struct {
	ID uint32 `json:"shard"`
	// Node and Name identify the survivor whose replica becomes the group's only voter.
	Node      string    `json:"node_id"`
	Name      string    `json:"node"`
	Voters    int       `json:"voters"`
	Surviving int       `json:"surviving_voters"`
	LastIndex uint64    `json:"last_index"`
	LastTime  time.Time `json:"last_time,omitzero"`
	Loss      Loss      `json:"may_lose"`

	gen    uint32
	term   uint64
	parent uint32
	slots  fsm.SlotRange
	splits []fsm.SplitSpec // the splits in which this group is the parent
}

// ReplicaID returns the id of the group's only voter.
func (g *Group) ReplicaID() string { return catalog.ReplicaID(g.Node, g.gen) }

// skippedTerms is added to each group's Raft term, so that the new term is higher than any term that the lost nodes may still
// announce in gossip.
const skippedTerms = 1 << 24

// ErrNotNeeded means that the survivors can continue without a recovery.
var ErrNotNeeded = errors.New("the survivors have a majority in the catalog and in every shard: start them, and remove lost nodes with holdfast cluster remove --force")

// NewPlan returns the plan for the reports of all survivors, in any order.
func NewPlan(reports []Report) (*Plan, error) {
	if !slices.ContainsFunc(reports, func(r Report) bool { return r.Epoch > 0 && r.Replicas[0].Index > 0 }) {
		return nil, errors.New("no survivor has a copy of the catalog: restore a backup into a new cluster")
	}

	reports = slices.SortedFunc(slices.Values(reports), func(a, b Report) int { return cmp.Compare(a.Node, b.Node) })
	newest := slices.MaxFunc(reports, func(a, b Report) int { return cmp.Compare(a.Epoch, b.Epoch) })
	for i, r := range reports {
		switch _, member := newest.Members[r.Node]; {
		case r.Level != fsm.Level:
			return nil, fmt.Errorf("the report of node %s has feature level %d, and this binary %d: use one version on all survivors", r.Node, r.Level, fsm.Level)
		case r.Cluster != newest.Cluster:
			return nil, fmt.Errorf("the reports are from different clusters, %s and %s", r.Cluster, newest.Cluster)
		case i > 0 && r.Node == reports[i-1].Node:
			return nil, fmt.Errorf("there are two reports of node %s: pass one for each survivor", r.Node)
		case !member:
			return nil, fmt.Errorf("node %s is not a member of the cluster: leave its report out", r.Node)
		}
	}

	text, err := json.Marshal(reports)
	if err != nil {
		return nil, fmt.Errorf("encode the reports: %w", err)
	}

	sum := sha256.Sum256(text)
	p := &Plan{Code: hex.EncodeToString(sum[:6]), reports: reports}
	p.Cluster = clusterid.Recovered(newest.Cluster, p.Code)
	if newest.ClusterLevel < fsm.Level {
		p.PreviousLevel = newest.ClusterLevel
	}

	for id, name := range newest.Members {
		if _, ok := p.Report(id); ok {
			p.Survivors = append(p.Survivors, name)
		} else {
			p.Removed = append(p.Removed, name)
		}
	}

	slices.Sort(p.Survivors)
	slices.Sort(p.Removed)
	if err := p.planGroups(&newest); err != nil {
		return nil, err
	}

	for i := range p.Groups {
		p.Groups[i].Name = newest.Members[p.Groups[i].Node]
	}

	if !slices.ContainsFunc(p.Groups, func(g Group) bool { return g.Loss != LossNone }) {
		return nil, ErrNotNeeded
	}
	return p, nil
}

// planGroup plans the recovery of one group. It keeps the replica that would win a Raft election: the one with the highest
// last term, and then the longest log.
func planGroup(id uint32, reports []Report) Group {
	source := slices.MaxFunc(reports, func(a, b Report) int {
		x := a.Replicas[id]
		y := b.Replicas[id]
		return cmp.Or(cmp.Compare(x.Term, y.Term), cmp.Compare(x.Index, y.Index))
	})

	best := source.Replicas[id]
	g := Group{ID: id, Node: source.Node, Voters: len(best.Voters), LastIndex: best.Index, Loss: LossRecent, gen: 1, term: best.Term + skippedTerms}
	if best.Time != 0 {
		g.LastTime = time.UnixMilli(int64(best.Time)).UTC()
	}

	for _, r := range reports {
		replica := r.Replicas[id]
		if replica.Index > 0 && slices.Contains(best.Voters, catalog.ReplicaID(r.Node, replica.Gen)) {
			g.Surviving++
		}
		if id != 0 { // with a higher generation, the other survivors delete their copies instead of using them
			g.gen = max(g.gen, replica.Gen+1)
		}
	}

	switch {
	case best.Index == 0:
		g.Loss = LossAll
	case g.Surviving > g.Voters/2:
		g.Loss = LossNone
	}
	return g
}

// Report returns the report of a survivor.
func (p *Plan) Report(node string) (Report, bool) {
	for _, r := range p.reports {
		if r.Node == node {
			return r, true
		}
	}
	return Report{}, false
}
