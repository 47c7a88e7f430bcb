// Package cluster implements the console's overview and its pages for nodes and shards.
package cluster

import (
	"cmp"
	"context"
	"embed"
	"fmt"
	"html/template"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

// Row limits for tables.
const (
	pageSize    = 50
	summarySize = 9
	maxEvents   = 1000 // the most that the service returns
)

// section returns a section whose views all refresh every second. Viewers with the same grants share the cached result of a refresh.
func section(title string, views ...page.View) page.Section {
	for i := range views {
		views[i].Live = page.EverySecond
		views[i].Shared = true
	}
	return page.Section{Title: title, Area: access.Cluster, Templates: templates, Funcs: template.FuncMap{"seconds": graph.Seconds}, Views: views}
}

// Overview returns the section for the console's home page.
func Overview() page.Section {
	return section("Overview", page.View{Title: "Overview", Template: "overview", Load: overview})
}

// Section returns the section for nodes and shards.
func Section() page.Section {
	s := section("Cluster",
		page.View{Path: "cluster", Title: "Nodes", Template: "nodes", Tab: true, Load: listNodes},
		page.View{Path: "shards", Title: "Shards", Template: "shards", Tab: true, Load: listShards},
		page.View{Path: "moves", Title: "Moves", Template: "moves", Tab: true, Load: listMoves},
		page.View{Path: "cluster-events", Title: "Events", Template: "events", Tab: true, Load: listEvents},
		page.View{Path: "node", Title: "Node", Template: "node", Load: showNode},
		page.View{Path: "shard", Title: "Shard", Template: "shard", Load: showShard},
	)

	s.Actions = actions()
	s.Search = search
	return s
}

// search finds nodes by name or ID, and shards by number.
func search(r *page.Request, text string) (hits []page.Hit, err error) {
	m, err := pb.NewDataClient(r.Conn).ClusterMap(r.Context(), &pb.ClusterMapRequest{})
	text = strings.ToLower(text)
	for _, n := range m.GetNodes() {
		if strings.Contains(strings.ToLower(n.Name), text) || n.NodeId == text {
			hits = append(hits, page.Hit{Kind: "node", Title: n.Name, URL: page.URL("node", "name", n.Name)})
		}
	}

	for _, s := range m.GetShards() {
		if strings.TrimPrefix(text, "shard ") == fmt.Sprint(s.Shard) {
			hits = append(hits, page.Hit{Kind: "shard", Title: shardName(s.Shard), URL: page.URL("shard", "id", s.Shard)})
		}
	}
	return firstN(hits, summarySize), err
}

// firstN returns at most the first n elements of list.
func firstN[T any](list []T, n int) []T { return list[:min(len(list), n)] }

// pageOf paginates list. It returns up to pageSize rows from the offset in the "cursor" parameter, and the next cursor, if any.
func pageOf[T any](r *page.Request, list []T) (rows []T, next string) {
	from, _ := strconv.Atoi(r.Get("cursor")) // an invalid cursor leads to the first page
	from = min(max(from, 0), len(list))
	if from+pageSize < len(list) {
		next = strconv.Itoa(from + pageSize)
	}
	return firstN(list[from:], pageSize), next
}

// loadEvents loads the newest events in the background.
func (s *state) loadEvents(r *page.Request, limit uint32) {
	r.Go("the events", func(ctx context.Context) error {
		resp, err := pb.NewClusterClient(r.Conn).Events(ctx, &pb.ClusterEventsRequest{Limit: limit})
		s.Events = resp.GetEvents()
		return err
	})
}

func (s *state) keepEvents(keep func(*pb.ClusterEvent) bool) {
	s.Events = slices.DeleteFunc(s.Events, func(e *pb.ClusterEvent) bool { return !keep(e) })
}

func listEvents(r *page.Request) (any, error) {
	var d struct {
		state
		Next string
	}

	before, err := r.Uint("cursor")
	if err != nil {
		return nil, err
	}

	d.loadEvents(r, maxEvents)
	if err := d.load(r); err != nil {
		return nil, err
	}

	d.keepEvents(func(e *pb.ClusterEvent) bool {
		shard := fmt.Sprint(e.Shard)
		return (before == 0 || uint64(e.Number) < before) && cmp.Or(r.Get("node"), e.Node) == e.Node && cmp.Or(r.Get("shard"), shard) == shard &&
			r.Matches(e.What+" "+e.Reason)
	})

	if len(d.Events) > pageSize {
		d.Events, d.Next = d.Events[:pageSize], fmt.Sprint(d.Events[pageSize-1].Number)
	}
	return &d, nil
}
