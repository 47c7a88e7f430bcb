package cluster

import (
	"cmp"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxColumns is the largest cluster size for which each node gets its own column. A wider grid would be nearly empty, so in larger
// clusters each row lists its replicas instead.
const maxColumns = 9

func listShards(r *page.Request) (any, error) {
	var d struct {
		state
		Rows    []*shard
		Columns []*node
		// Matches counts the shards that pass the filter, and Troubled those among them that have a problem.
		Matches, Troubled int
		Next              string
	}
	if err := d.load(r); err != nil {
		return nil, err
	}
	if len(d.Nodes) <= maxColumns {
		d.Columns = d.Nodes
	}

	for _, sh := range d.Shards {
		if node := r.Get("node"); node == "" || sh.On(node) != nil {
			d.Rows = append(d.Rows, sh)
			if d.Matches++; sh.Problem != "" {
				d.Troubled++
			}
		}
	}

	order := r.Get("sort")
	rank := func(sh *shard) float64 {
		switch order {
		case "size":
			return sh.Size
		case "lag":
			return sh.Lag
		}
		return float64(slices.Index([]string{"info", "warn", "bad"}, sh.Class))
	}

	slices.SortStableFunc(d.Rows, func(a, b *shard) int { return cmp.Compare(rank(b), rank(a)) })
	d.Rows, d.Next = pageOf(r, d.Rows)
	return &d, nil
}

func showShard(r *page.Request) (_ any, err error) {
	var d struct {
		state
		Shard    *shard
		Children []uint32
	}

	d.loadEvents(r, maxEvents)
	if err := d.load(r); err != nil {
		return nil, err
	}

	if d.Shard, err = d.shard(r.Get("id")); err != nil {
		return nil, err
	}

	if d.Shard.ID == serve.CatalogGroup {
		r.Title = "Catalog"
		return &d, nil
	}

	for _, sh := range d.Shards {
		if sh.Parent == d.Shard.ID {
			d.Children = append(d.Children, sh.ID)
		}
	}

	d.keepEvents(func(e *pb.ClusterEvent) bool { return e.Shard == d.Shard.ID })
	r.Title, d.Events = fmt.Sprint("Shard ", d.Shard.ID), firstN(d.Events, summarySize)
	return &d, nil
}

// move is a replica move or a split that is in progress.
type move struct {
	Shard   *shard
	Replica *replica         // nil for a split
	Event   *pb.ClusterEvent // the newest event that explains the move, or nil
}

func listMoves(r *page.Request) (any, error) {
	var d struct {
		state
		Moves []move
		Plan  *pb.PlacementPlan
		Steps []*pb.PlacementStep
		Next  string
	}

	d.loadEvents(r, maxEvents)
	r.GoRequired(page.Into(&d.Plan, pb.NewClusterClient(r.Conn).Plan, &pb.PlanRequest{}))

	if err := d.load(r); err != nil {
		return nil, err
	}

	add := func(sh *shard, rep *replica, nodeID string) {
		m := move{Shard: sh, Replica: rep}
		if i := slices.IndexFunc(d.Events, func(e *pb.ClusterEvent) bool { return e.Shard == sh.ID && e.NodeId == nodeID && e.Reason != "" }); i >= 0 {
			m.Event = d.Events[i]
		}
		d.Moves = append(d.Moves, m)
	}

	for _, sh := range d.Shards[1:] { // skip the catalog: its learners are permanent, not moves in progress
		if sh.Splitting {
			add(sh, nil, "")
		}

		for _, rep := range sh.Replicas {
			if rep.Role != "voter" {
				add(sh, rep, rep.NodeId)
			}
		}
	}

	d.Moves = firstN(d.Moves, pageSize)
	d.Steps, d.Next = pageOf(r, d.Plan.Steps)
	return &d, nil
}
