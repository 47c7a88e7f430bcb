package main

import (
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

func TestMemorySharesFlagParsesWeights(t *testing.T) {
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

func TestMemoryIsReturnedToOSOnlyIfIdleWithSmallHeap(t *testing.T) {
	for name, c := range map[string]struct {
		perInterval, live uint64
		want              int
	}{
		"idle and small": {idleAllocations / 2, smallHeap / 2, 3},
		"busy":           {idleAllocations, smallHeap / 2, 0},
		"large":          {idleAllocations / 2, smallHeap, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			usage := heapUsage{live: c.live}
			freed := 0

			read := func() heapUsage {
				usage.allocated += c.perInterval
				return usage
			}

			stop := shrinkWhenIdle(read, func() { freed++ })
			time.Sleep(3*idleInterval + time.Second)
			stop()
			if freed != c.want {
				t.Errorf("%s: got %d collections in three intervals, want %d", name, freed, c.want)
			}
		})
	}
}
