package query

import (
	"math/rand/v2"
	"testing"
)

// bruteForceFunnel is the reference implementation of a funnel. It tries every unused event for every step and returns the largest
// number of steps reached.
func bruteForceFunnel(events []eventRecord, used []bool, step, steps int, start, previous, window int64) (reached int) {
	reached = step
	for i, m := range events {
		if step == 0 {
			start = m.time
			previous = m.time
		}

		if step == steps || used[i] || m.first>>step&1 == 0 || m.time < previous || m.time-start > window {
			continue
		}

		used[i] = true
		reached = max(reached, bruteForceFunnel(events, used, step+1, steps, start, m.time, window))
		used[i] = false
	}

	return reached
}

func TestFunnelMatchesBruteForceOnRandomEvents(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 30_000 {
		f := &funnel{steps: make([]condition, 1+rng.IntN(5)), window: int64(rng.IntN(6))}
		groups := []int32{f.groups.of("b"), f.groups.of("a")}

		events := make([]eventRecord, 1+rng.IntN(8))
		now := int64(0)
		for i := range events {
			now += int64(rng.IntN(5) / 2)
			events[i] = eventRecord{time: now, first: rng.Int32N(1<<len(f.steps)) & rng.Int32N(1<<len(f.steps)), second: none}
			if events[i].first&1 == 1 {
				events[i].second = groups[rng.IntN(2)]
			}
		}

		got, group := f.furthest(events)
		want := bruteForceFunnel(events, make([]bool, len(events)), 0, len(f.steps), 0, 0, f.window)

		for i := range events {
			if events[i].second != group {
				events[i].first &^= 1
			}
		}

		if inGroup := bruteForceFunnel(events, make([]bool, len(events)), 0, len(f.steps), 0, 0, f.window); got != want || inGroup != want {
			t.Fatalf("%d steps within %d for %v: got %d, and %d from its group; want %d", len(f.steps), f.window, events, got, inGroup, want)
		}
	}
}
