package main

import (
	"maps"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

func TestMemorySharesNameDataTypesWithWeights(t *testing.T) {
	var s memoryShares
	want := map[string]int{limits.Type().Name: 2, sessions.Type().Name: 100}
	if err := s.Set("limits=2, sessions=100"); err != nil || !maps.Equal(s.weights, want) {
		t.Errorf("got %v and %v, want %v", s.weights, err, want)
	}
	for _, bad := range []string{"limits", "limits=0", "limits=101", "links=1GiB", "tasks=1"} {
		if s.Set(bad) == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
}
