// Package diagnostics has the console's pages for slow calls, settings, versions and profiles. The pages have no live updates,
// because each load writes an audit record.
package diagnostics

import (
	"cmp"
	"embed"
	"fmt"
	"html/template"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const (
	maxCalls = 100
	// maxListed limits how many values are listed per setting, and how many nodes per value.
	maxListed = 5
)

// Section returns the diagnostics section, which is listed only for cluster admins.
func Section() page.Section {
	return page.Section{
		Title: "Diagnostics", Area: access.Cluster, Role: access.Admin, Templates: templates,
		Funcs: template.FuncMap{"seconds": graph.Seconds, "unix": func(s float64) time.Time { return time.Unix(int64(s), 0) }},
		Views: []page.View{
			{Path: "diagnostics", Title: "Slow calls", Template: "slow", Tab: true, Load: load},
			{Path: "node-settings", Title: "Settings", Template: "settings", Tab: true, Load: load},
			{Path: "versions", Title: "Versions", Template: "versions", Tab: true, Load: load},
			{Path: "profiles", Title: "Profiles", Template: "profiles", Tab: true, Load: load},
		},
		Actions: []page.Action{{Path: "profile", Do: download}},
	}
}

// reports is the data of all diagnostics pages: one report from each node that responded.
type reports struct {
	All      []*pb.NodeReport
	selected []*pb.NodeReport // those that match the "node" parameter
}

func load(r *page.Request) (any, error) {
	resp, err := page.Load(r, pb.NewMonitorClient(r.Conn).Inspect, &pb.InspectRequest{})
	r.AddUnresponsiveNodes(resp.GetSilent()...)

	d := &reports{All: resp.GetNodes()}
	d.selected = slices.DeleteFunc(slices.Clone(d.All), func(n *pb.NodeReport) bool { return cmp.Or(r.Get("node"), n.Name) != n.Name })
	return d, err
}

type call struct {
	*pb.SlowCall
	Node string
}

// Calls returns the slow calls whose area or operation contains text, newest first unless order is "slowest".
func (d *reports) Calls(text, order string) (calls []call) {
	for _, n := range d.selected {
		for _, c := range n.SlowCalls {
			if strings.Contains(strings.ToLower(c.Area+" "+c.Operation), strings.ToLower(text)) {
				calls = append(calls, call{c, n.Name})
			}
		}
	}

	slices.SortStableFunc(calls, func(a, b call) int {
		if order == "slowest" {
			return cmp.Compare(b.Seconds, a.Seconds)
		}
		return cmp.Compare(b.At, a.At)
	})
	return calls[:min(len(calls), maxCalls)]
}

// setting is a combination of name, value and origin that one or more nodes report.
type setting struct {
	Name, Value, Origin string
}

type settingRow struct {
	setting
	Nodes string
	More  int // the number of omitted values; set only in the setting's last row
}

// Settings returns the settings whose names contain text. Settings that are set explicitly on any node come first.
func (d *reports) Settings(text string) (rows []settingRow) {
	nodes := make(map[setting][]string)
	values := make(map[string][]setting)
	isSet := make(map[string]int) // 1 if any node sets it explicitly; an int so that it can be a sort key
	for _, n := range d.selected {
		for _, s := range n.Settings {
			key := setting{s.Name, s.Value, s.Origin}
			if nodes[key] == nil && strings.Contains("--"+s.Name, strings.ToLower(text)) {
				values[s.Name] = append(values[s.Name], key)
			}

			nodes[key] = append(nodes[key], n.Name)
			if s.Origin != "default" {
				isSet[s.Name] = 1
			}
		}
	}

	for _, list := range values {
		for _, s := range list[:min(len(list), maxListed)] {
			rows = append(rows, settingRow{setting: s, Nodes: d.formatNodes(nodes[s])})
		}
		rows[len(rows)-1].More = max(len(list)-maxListed, 0)
	}

	slices.SortStableFunc(rows, func(a, b settingRow) int { return cmp.Or(isSet[b.Name]-isSet[a.Name], cmp.Compare(a.Name, b.Name)) })
	return rows
}

// formatNodes returns "all" or an abbreviated list of the node names.
func (d *reports) formatNodes(nodes []string) string {
	switch {
	case len(nodes) == len(d.All):
		return "all"
	case len(nodes) > maxListed:
		return fmt.Sprintf("%s and %d more", strings.Join(nodes[:maxListed], ", "), len(nodes)-maxListed)
	}
	return strings.Join(nodes, ", ")
}

// Mixed reports whether the nodes run different versions.
func (d *reports) Mixed() bool {
	return slices.ContainsFunc(d.All, func(n *pb.NodeReport) bool { return n.Version != d.All[0].Version })
}

// download records a profile and returns it as a file. It is an action (POST), so that a link on another site cannot start a
// recording.
func download(r *page.Request) (page.Done, error) {
	node := r.Get("node")
	kind := r.Get("kind")
	extension := "pprof"
	if kind == "trace" || kind == "flight" {
		extension = "trace"
	}

	p, err := pb.NewMonitorClient(r.Conn).Profile(r.Context(), &pb.ProfileRequest{Node: node, Kind: kind})
	name := fmt.Sprintf("holdfast-%s-%s-%s.%s", node, kind, r.Now.UTC().Format("20060102-150405"), extension)
	return page.Done{Show: page.File{Name: name, Data: p.GetData()}}, err
}
