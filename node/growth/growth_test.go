package growth

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func cluster(nodes, shards int) *catalog.Topology {
	t := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Shards: make([]catalog.Shard, shards)}
	t.Shards[0] = catalog.Shard{ID: 1, Last: 99}

	for i := range nodes {
		t.Nodes = append(t.Nodes, catalog.Node{ID: fmt.Sprint("n", i+1), State: catalog.Active, Level: fsm.Level})
		if i < 3 {
			t.Shards[0].Replicas = append(t.Shards[0].Replicas, catalog.Replica{Node: t.Nodes[i].ID, Role: catalog.Voter})
		}
	}
	return t
}

func sampledCalls(lower, upper int) []fsm.SlotRange {
	return append(slices.Repeat([]fsm.SlotRange{fsm.OneSlot(49)}, lower), slices.Repeat([]fsm.SlotRange{fsm.OneSlot(50)}, upper)...)
}

// historyAfter returns the History after one observation for each character of minutes: 'x' is a busy minute, and '.' is a
// minute just below the busy threshold.
func historyAfter(t *catalog.Topology, minutes string, sample []fsm.SlotRange) *History {
	h := new(History)
	for _, m := range "x" + minutes {
		h.Observe(&t.Shards[0], time.Minute, map[rune]time.Duration{'x': 30 * time.Second, '.': 29 * time.Second}[m], sample)
	}
	return h
}

const tenBusyMinutes = "xxxxxxxxxx"

func TestLoadSplitsAShardOnlyIfThatAddsCapacity(t *testing.T) {
	even := sampledCalls(50, 50)
	for name, tt := range map[string]struct {
		nodes, cores, shards int
		minutes              string
		calls                []fsm.SlotRange
		want                 bool
	}{
		"sustained":             {3, 8, 2, tenBusyMinutes, even, true},
		"short":                 {3, 8, 2, tenBusyMinutes[1:], even, false},
		"interrupted":           {3, 8, 2, tenBusyMinutes + "." + tenBusyMinutes[1:], even, false},
		"uneven":                {3, 8, 2, tenBusyMinutes, sampledCalls(25, 75), true},
		"hot lower key":         {3, 8, 2, tenBusyMinutes, sampledCalls(76, 24), false},
		"hot upper key":         {3, 8, 2, tenBusyMinutes, sampledCalls(24, 76), false},
		"few calls":             {3, 8, 2, tenBusyMinutes, sampledCalls(2, 2), false},
		"calls for both halves": {3, 8, 2, tenBusyMinutes, slices.Repeat([]fsm.SlotRange{{Last: 99}}, 20), true},
		"two cores":             {3, 2, 1, tenBusyMinutes, even, false},
		"the last free cores":   {3, 8, 3, tenBusyMinutes, even, true},
		"no free cores":         {3, 8, 4, tenBusyMinutes, even, false},
		"many small nodes":      {9, 2, 2, tenBusyMinutes, even, true},
		"one large node":        {1, 8, 2, tenBusyMinutes, even, true},
	} {
		c := cluster(tt.nodes, tt.shards)
		if got := historyAfter(c, tt.minutes, tt.calls).Overloaded(c, tt.cores); got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}

func TestALargeShardSplitsOnlyIfBothHalvesHaveRows(t *testing.T) {
	for w, want := range map[HalfSizes]bool{
		{2 << 30, 2 << 30}: true, {100 << 30, 1 << 30}: true,
		{1 << 30, 2 << 30}: false, {100 << 30, 1<<30 - 1}: false, {0, 100 << 30}: false,
	} {
		if got := w.Oversized(cluster(3, 2)); got != want {
			t.Errorf("%+v: got %v, want %v", w, got, want)
		}
	}
}

func TestSizeMeasurementIsRateLimitedAndSkipsSmallShards(t *testing.T) {
	c := cluster(3, 2)
	h := historyAfter(c, tenBusyMinutes, nil)
	got := []bool{h.ShouldMeasureSize(c, 4<<30-1), h.ShouldMeasureSize(c, 4<<30)}
	h.Postpone(c, 4<<30)

	for range 2 {
		h.Observe(&c.Shards[0], measureInterval/2, 0, nil)
		got = append(got, h.ShouldMeasureSize(c, 4<<30))
	}

	if want := []bool{false, true, false, true}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestSizeIsRemeasuredAfterGrowthOrLimitChange(t *testing.T) {
	for name, tt := range map[string]struct {
		limit  int64
		onDisk uint64
		want   bool
	}{
		"slightly larger":  {4 << 30, 5<<30 - 1, false},
		"a quarter larger": {4 << 30, 5 << 30, true},
		"lower limit":      {1 << 30, 4 << 30, true},
		"higher limit":     {8 << 30, 5 << 30, false},
		"no limit":         {-1, 5 << 30, false},
	} {
		c := cluster(3, 2)
		h := historyAfter(c, tenBusyMinutes, nil)
		h.Postpone(c, 4<<30)
		c.Cluster.AutoSplit.Bytes = tt.limit
		if got := h.ShouldMeasureSize(c, tt.onDisk); got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}

func TestASplitStartsANewHistory(t *testing.T) {
	c := cluster(3, 2)
	h := historyAfter(c, tenBusyMinutes, sampledCalls(50, 50))
	c.Shards[0].Last = 49

	h.Observe(&c.Shards[0], time.Hour, time.Hour, slices.Repeat([]fsm.SlotRange{{Last: 49}}, 20))
	if h.Overloaded(c, 64) || h.ShouldMeasureSize(c, 1<<40) {
		t.Errorf("got %+v, want an empty history", h)
	}
}

func TestSplitsCanBeTurnedOff(t *testing.T) {
	c := cluster(3, 2)
	c.Cluster.AutoSplit = catalog.AutoSplit{Bytes: -1, After: -1}
	h := historyAfter(c, tenBusyMinutes, sampledCalls(50, 50))
	if got := []bool{h.Overloaded(c, 64), h.ShouldMeasureSize(c, 1<<40), HalfSizes{1 << 40, 1 << 40}.Oversized(c)}; slices.Contains(got, true) {
		t.Errorf("got %v, want no split", got)
	}
}

func TestSplitsRequireStableCluster(t *testing.T) {
	for name, change := range map[string]func(*catalog.Topology){
		"calm":           func(*catalog.Topology) {},
		"older node":     func(c *catalog.Topology) { c.Nodes[3].Level-- },
		"newer node":     func(c *catalog.Topology) { c.Nodes[3].Level++ },
		"another split":  func(c *catalog.Topology) { c.Shards[1].Split = new(catalog.Split) },
		"learner":        func(c *catalog.Topology) { c.Shards[0].Replicas[0].Role = catalog.Learner },
		"surplus voter":  func(c *catalog.Topology) { c.Cluster.Replicas = 2 },
		"unfit node":     func(c *catalog.Topology) { c.Shards[0].Replicas[0].Node = "n4" },
		"one slot":       func(c *catalog.Topology) { c.Shards[0].Last = 0 },
		"maximum shards": func(c *catalog.Topology) { *c = *cluster(4, catalog.MaxShards) },
	} {
		c := cluster(4, 2)
		change(c)
		if got := AutoSplitAllowed(c, &c.Shards[0], func(node string) bool { return node != "n4" }); got != (name == "calm") {
			t.Errorf("%s: got %v, want %v", name, got, !got)
		}
	}
}
