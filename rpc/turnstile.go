package rpc

import (
	"runtime"
	"time"
)

// A turnstile spreads a burst of work over time, and so leaves processors to small requests. Go lets a goroutine run for
// 10 ms before another gets its turn.
type turnstile chan struct{}

const (
	// After work, its slot rests restFactor times as long, but at most maxRest. The nodes that store the result need that time.
	restFactor = 4
	maxRest    = 10 * time.Millisecond
	// maxTurnWait is how long work waits for a slot before it begins without one. So a flood of one caller cannot hold back
	// others. The budget of memory limits floods, and it has a share for each caller.
	maxTurnWait = 100 * time.Millisecond
)

func newTurnstile() turnstile { return make(turnstile, max(1, runtime.GOMAXPROCS(0)/2)) }

// enter waits until work may begin. Call leave when it has ended.
func (t turnstile) enter() (leave func()) {
	select {
	case t <- struct{}{}:
	case <-time.After(maxTurnWait):
		return func() {}
	}

	begin := time.Now()
	return func() {
		time.AfterFunc(min(restFactor*time.Since(begin), maxRest), func() { <-t })
	}
}
