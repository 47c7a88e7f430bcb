package shard

import (
	"testing"
	"time"
)

func TestOverloadRequiresAStandingQueueAndALongDelay(t *testing.T) {
	var e overloadEstimator
	now := time.Unix(1000, 0)
	e.recordEmpty(now)

	// At 100 operations per 10 ms, targetQueueDelay corresponds to 2,000 operations.
	dequeueFor := func(d time.Duration) {
		for end := now.Add(d); now.Before(end); {
			now = now.Add(10 * time.Millisecond)
			e.recordDequeue(now, 100)
		}
	}
	expect := func(when string, queuedOps int, want bool) {
		t.Helper()
		if got := e.overloaded(now, queuedOps); got != want {
			t.Errorf("%s: overloaded with %d operations = %v, want %v", when, queuedOps, got, want)
		}
	}

	dequeueFor(standingQueueAfter)
	expect("during a burst", 30_000, false)

	dequeueFor(10 * time.Millisecond)
	expect("standing queue", 0, false)
	expect("standing queue", 1900, false)
	expect("standing queue", 2100, true)

	e.discardInterval()
	now = now.Add(time.Minute)
	e.recordDequeue(now, 100)
	expect("after a pause, which must not lower the throughput", 1900, false)

	e.recordEmpty(now)
	expect("after draining", 30_000, false)
}
