package recovery

import (
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

func report(node string, term, index uint64) Report {
	return Report{
		Level: fsm.Level, Cluster: "c", Node: node, Epoch: 1, Members: map[string]string{"a": "a", "b": "b", "c": "c"},
		Replicas: map[uint32]Replica{0: {Gen: 1, Term: term, Index: index, Voters: []string{"a/1", "b/1", "c/1", "d/1", "e/1"}}},
	}
}

func TestPlanPrefersHigherTermOverLongerLog(t *testing.T) {
	a := report("a", 2, 90)
	b := report("b", 3, 50)

	one, err1 := NewPlan([]Report{a, b})
	two, err2 := NewPlan([]Report{b, a})
	if err1 != nil || err2 != nil || one.Code != two.Code || one.Groups[0].Node != "b" {
		t.Errorf("got %+v, %v and %+v, %v, want one plan that chooses b", one, err1, two, err2)
	}
}

func TestPlanReportsRaisedFeatureLevel(t *testing.T) {
	for level, want := range map[int]int{fsm.Level: 0, fsm.Level - 1: fsm.Level - 1} {
		r := report("a", 2, 90)
		r.ClusterLevel = level
		if p, err := NewPlan([]Report{r}); err != nil || p.PreviousLevel != want {
			t.Errorf("at level %d: got %+v, %v, want PreviousLevel %d", level, p, err, want)
		}
	}
}

func TestNewPlanRejectsUnusableReports(t *testing.T) {
	a := report("a", 1, 1)
	b := report("b", 1, 1)
	foreign := b
	newer := b
	foreign.Cluster = "other"
	newer.Level = fsm.Level + 1

	for want, reports := range map[string][]Report{
		"copy of the catalog": {report("a", 0, 0)},
		"different clusters":  {a, foreign},
		"one version":         {a, newer},
		"two reports":         {a, b, a},
		"not a member":        {a, report("x", 1, 1)},
		"have a majority":     {a, b, report("c", 1, 1)},
	} {
		if _, err := NewPlan(reports); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestForEachUnappliedIgnoresLogThatDoesNotMatchState(t *testing.T) {
	log := raft.NewInmemStore()
	if err := log.StoreLogs([]*raft.Log{{Index: 5, Term: 2}, {Index: 6, Term: 2}}); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct{ index, term, want uint64 }{{0, 0, 0}, {4, 2, 2}, {5, 2, 1}, {5, 3, 0}, {9, 3, 0}} {
		var got uint64
		err := forEachUnapplied(t.Context(), log, fsm.Applied{Index: c.index, Term: c.term}, func(*raft.Log) error { got++; return nil })
		if err != nil || got != c.want {
			t.Errorf("%+v: got %d entries, %v", c, got, err)
		}
	}
}
