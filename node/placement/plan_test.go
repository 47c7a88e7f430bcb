package placement_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
)

// nodes returns a node for each name: "a" is active, "a/z1" is active in zone z1, "a-" is draining, "a!" was removed, "a+" is joining.
func nodes(names ...string) []catalog.Node {
	var list []catalog.Node
	for _, name := range names {
		n := catalog.Node{ID: name[:1], Name: name[:1], State: catalog.Active}
		switch rest := name[1:]; {
		case rest == "-":
			n.State = catalog.Draining
		case rest == "!":
			n.State = catalog.Removed
		case rest == "+":
			n.State = catalog.Joining
		case rest != "":
			n.Zone = rest[1:]
		}
		list = append(list, n)
	}

	return list
}

// shard returns a shard for text such as "a b? c-": a voter on a, a learner on b, and a leaving replica on c.
func shard(id uint32, on string) catalog.Shard {
	s := catalog.Shard{ID: id, Epoch: 7}
	for _, name := range strings.Fields(on) {
		s.Gens++
		r := catalog.Replica{Node: name[:1], Gen: s.Gens, Role: catalog.Voter}

		switch name[1:] {
		case "?":
			r.Role = catalog.Learner
		case "-":
			r.Role = catalog.Leaving
		}
		s.Replicas = append(s.Replicas, r)
	}
	return s
}

func shards(on ...string) []catalog.Shard {
	var list []catalog.Shard
	for i, text := range on {
		list = append(list, shard(uint32(i+1), text))
	}
	return list
}

func viewWithNodesDown(times ...any) placement.View {
	v := placement.View{DownFor: make(map[string]time.Duration)}
	for i := 0; i < len(times); i += 2 {
		v.DownFor[times[i].(string)] = times[i+1].(time.Duration)
	}
	return v
}

func viewWithFullDisk(node string) placement.View {
	return placement.View{DiskFull: map[string]bool{node: true}}
}

// formatSteps formats a plan as "1+b 2-c 3+d(instead of a)".
func formatSteps(steps []catalog.Step) string {
	var list []string
	for _, s := range steps {
		sign := "+"
		instead := ""
		if s.Remove {
			sign = "-"
		}
		if s.Replaces != "" {
			instead = "(instead of " + s.Replaces + ")"
		}
		list = append(list, fmt.Sprintf("%d%s%s%s", s.Shard, sign, s.Node, instead))
	}
	return strings.Join(list, " ")
}

func TestPlan(t *testing.T) {
	const short, long = 10 * time.Second, 6 * time.Minute
	for name, tt := range map[string]struct {
		nodes  []catalog.Node
		shards []catalog.Shard
		view   placement.View
		repair time.Duration
		want   string
	}{
		"nothing to do":                                     {nodes: nodes("a", "b", "c"), shards: shards("a b c"), want: ""},
		"one replica at a time":                             {nodes: nodes("a", "b", "c"), shards: shards("a"), want: "1+b"},
		"new replicas are spread":                           {nodes: nodes("a", "b", "c"), shards: shards("a", "a"), want: "1+b 2+c"},
		"a shard with a learner waits for it":               {nodes: nodes("a", "b", "c"), shards: shards("a b?"), want: ""},
		"a dead node gets no replica":                       {nodes: nodes("a", "b", "c"), shards: shards("a"), view: viewWithNodesDown("b", short), want: "1+c"},
		"a node with a full disk gets no replica":           {nodes: nodes("a", "b", "c"), shards: shards("a"), view: viewWithFullDisk("b"), want: "1+c"},
		"a node with a full disk is not used to balance":    {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c", "a b c", "a b c", "a b c"), view: viewWithFullDisk("d"), want: ""},
		"a joining node gets no replica yet":                {nodes: nodes("a", "b+", "c"), shards: shards("a"), want: "1+c"},
		"a draining node gets no replica":                   {nodes: nodes("a", "b-", "c"), shards: shards("a"), want: "1+c"},
		"no other node is free":                             {nodes: nodes("a", "b"), shards: shards("a b"), want: ""},
		"another zone is preferred":                         {nodes: nodes("a/x", "b/x", "c/y"), shards: shards("a"), want: "1+c"},
		"the same zone is used if there is no other":        {nodes: nodes("a/x", "b/x"), shards: shards("a"), want: "1+b"},
		"a zone counts more than a light load":              {nodes: nodes("a/x", "b/x", "c/y"), shards: shards("a", "c", "c"), want: "1+c 2+b 3+a"},
		"a second node in one zone gets its share":          {nodes: nodes("a/x", "b/y", "c/z", "d/x"), shards: shards("a b c", "a b c"), want: "1+d"},
		"a restart moves nothing":                           {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c"), view: viewWithNodesDown("c", 4*time.Minute), want: ""},
		"a lost node is replaced":                           {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c"), view: viewWithNodesDown("c", long), want: "1+d(instead of c)"},
		"a lost node is not replaced if repair is off":      {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c"), view: viewWithNodesDown("c", long), repair: -time.Millisecond, want: ""},
		"a lost node is not replaced before its time":       {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c"), view: viewWithNodesDown("c", long), repair: time.Hour, want: ""},
		"a lost node keeps its vote if no other is free":    {nodes: nodes("a", "b", "c"), shards: shards("a b c"), view: viewWithNodesDown("c", long), want: ""},
		"a partition is not repaired":                       {nodes: nodes("a", "b", "c", "d", "e"), shards: shards("a b c", "c d e"), view: viewWithNodesDown("c", long, "d", long), want: ""},
		"an empty node does not count for a partition":      {nodes: nodes("a", "b", "c", "d", "e"), shards: shards("a b c"), view: viewWithNodesDown("c", long, "d", long), want: "1+e(instead of c)"},
		"a removed node is replaced at once":                {nodes: nodes("a", "b", "c!", "d"), shards: shards("a b c"), want: "1+d"},
		"a removed dead node is replaced at once":           {nodes: nodes("a", "b", "c!", "d"), shards: shards("a b c"), view: viewWithNodesDown("c", short), want: "1+d(instead of c)"},
		"a removed node leaves if no other is free":         {nodes: nodes("a", "b", "c!"), shards: shards("a b c"), want: "1-c"},
		"a removed node stays if a majority needs it":       {nodes: nodes("a", "b", "c!"), shards: shards("a b c"), view: viewWithNodesDown("b", short), want: ""},
		"a draining node is replaced":                       {nodes: nodes("a", "b", "c-", "d"), shards: shards("a b c"), want: "1+d"},
		"a draining node stays if no other is free":         {nodes: nodes("a", "b", "c-"), shards: shards("a b c"), want: ""},
		"the surplus replica on a draining node leaves":     {nodes: nodes("a", "b", "c-", "d"), shards: shards("a b c d"), want: "1-c"},
		"the surplus replica on a node that is away leaves": {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c d"), view: viewWithNodesDown("b", time.Minute), want: "1-b"},
		"no surplus replica leaves during a restart":        {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c d"), view: viewWithNodesDown("b", short), want: ""},
		"the surplus replica in a crowded zone leaves":      {nodes: nodes("a/x", "b/y", "c/y", "d/z"), shards: shards("a b c d"), want: "1-c"},
		"a dead learner is given up":                        {nodes: nodes("a", "b", "c"), shards: shards("a b?"), view: viewWithNodesDown("b", 30*time.Second), want: "1-b"},
		"a learner may be away for a moment":                {nodes: nodes("a", "b", "c"), shards: shards("a b?"), view: viewWithNodesDown("b", short), want: ""},
		"a learner on a draining node is given up":          {nodes: nodes("a", "b-", "c"), shards: shards("a b?"), want: "1-b"},
		"a new node gets its share":                         {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c", "a b c", "a b c", "a b c"), want: "1+d 2+d"},
		"a difference of one is even":                       {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c"), want: ""},
		"a free zone gets a replica":                        {nodes: nodes("a/x", "b/y", "c/y", "d/z"), shards: shards("a b c"), want: "1+d"},
		"nothing is balanced while a node is away":          {nodes: nodes("a", "b", "c", "d"), shards: shards("a b c", "a b c", "a b c", "a b c"), view: viewWithNodesDown("a", short), want: ""},
	} {
		t.Run(name, func(t *testing.T) {
			topology := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3, RepairAfter: tt.repair.Milliseconds()}, Nodes: tt.nodes, Shards: tt.shards}
			steps := placement.Plan(topology, tt.view)
			for _, s := range steps {
				if s.Epoch != 7 || s.Reason == "" {
					t.Errorf("a step without its epoch or reason: %+v", s)
				}
			}

			if got := formatSteps(steps); got != tt.want {
				t.Errorf("planned %q, want %q", got, tt.want)
			}
		})
	}
}

func TestLearnerRemovalReasonNamesNodeState(t *testing.T) {
	for name, want := range map[string]string{"b-": "b is draining", "b!": "b was removed"} {
		steps := placement.Plan(&catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Nodes: nodes("a", name, "c"), Shards: shards("a b?")}, placement.View{})
		if len(steps) != 1 || steps[0].Reason != want {
			t.Errorf("%+v, want the reason %q", steps, want)
		}
	}
}

func TestTheNumberOfShardsThatChangeAtOnceIsLimited(t *testing.T) {
	var list []string
	for range 40 {
		list = append(list, "a b c")
	}

	topology := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Nodes: nodes("a", "b", "c!", "d"), Shards: shards(list...)}
	if got := len(placement.Plan(topology, viewWithNodesDown("c", time.Minute))); got != 8 {
		t.Errorf("%d of 40 shards are repaired at once, want 8", got)
	}
}

func TestRemovalIsRejectedIfQuorumWouldBeLost(t *testing.T) {
	topology := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Nodes: nodes("a", "b", "c", "d"), Shards: shards("a b c")}
	votes := map[string]bool{"a": true, "b": true, "c": true, "d": false}
	for name, tt := range map[string]struct {
		node  string
		away  placement.View
		force bool
		want  string
	}{
		"an empty node":                                {node: "d"},
		"a live node with replicas":                    {node: "c", want: "drain it first"},
		"a live node with replicas, by force":          {node: "c", force: true, want: "drain it first"},
		"a dead node with replicas":                    {node: "c", away: viewWithNodesDown("c", time.Minute), want: "use --force"},
		"a dead node with replicas, by force":          {node: "c", away: viewWithNodesDown("c", time.Minute), force: true},
		"a dead node without a majority of the others": {node: "c", away: viewWithNodesDown("b", time.Minute, "c", time.Minute), force: true, want: "shard 1 has no majority without c"},
		"an unknown node":                              {node: "x"},
	} {
		t.Run(name, func(t *testing.T) {
			tt.away.Catalog = votes
			err := placement.CheckRemove(topology, tt.away, tt.node, tt.force)
			if (err == nil) != (tt.want == "") || (err != nil && !strings.Contains(err.Error(), tt.want)) {
				t.Errorf("got %v, want %q", err, tt.want)
			}
		})
	}

	topology.Shards = shards("a d")
	v := viewWithNodesDown("b", time.Minute, "c", time.Minute)
	v.Catalog = votes
	if err := placement.CheckRemove(topology, v, "c", true); err == nil || !strings.Contains(err.Error(), "catalog") {
		t.Errorf("a removal that costs the catalog its majority: %v", err)
	}
}

func TestLeadersAreSpreadOverActiveNodes(t *testing.T) {
	topology := &catalog.Topology{Nodes: nodes("a", "b", "c-"), Shards: shards("a b c", "a b c", "a b c", "a b? c", "c")}
	got := placement.PreferredLeaders(topology)
	want := map[uint32]string{1: "a", 2: "b", 3: "a", 4: "a"}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("leaders %v, want %v", got, want)
	}
}

// The dry run of a drain shows whether the node becomes empty.
func TestDryRunOfDrain(t *testing.T) {
	topology := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Nodes: nodes("a", "b", "c", "d"), Shards: shards("a b c", "b c d")}
	drain := func(t *catalog.Topology) { t.Nodes[2].State = catalog.Draining }
	if got, want := formatSteps(placement.DryRun(topology, viewWithNodesDown(), drain)), "1+d 2+a 1-c 2-c"; got != want {
		t.Errorf("DryRun planned %q, want %q", got, want)
	}
	if topology.Nodes[2].State != catalog.Active || len(topology.Shards[0].Replicas) != 3 {
		t.Error("DryRun modified the original topology")
	}
}

func TestReplicasDoNotMoveDuringASplit(t *testing.T) {
	for _, first := range []string{"a-", "a"} { // replicas must move to drain node a, or to balance the load
		topology := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 1}, Nodes: nodes(first, "b"), Shards: shards("a", "a")}
		for i := range topology.Shards {
			topology.Shards[i].Split = new(catalog.Split)
		}

		now := placement.Plan(topology, placement.View{})
		later := placement.DryRun(topology, placement.View{}, nil)
		if len(now) > 0 || len(later) == 0 {
			t.Errorf("%s: got %v now and %v later, want only later steps", first, now, later)
		}
	}
}
