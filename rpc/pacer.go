package rpc

import (
	"runtime"
	"time"
)

// A pacer is a best-effort semaphore that spreads a burst of CPU-heavy work over time, leaving processors free for small
// requests. Without it, small requests would queue, because Go lets a goroutine run for 10 ms before preempting it.
type pacer chan struct{}

const (
	// A released semaphore slot stays unavailable for cooldownFactor times as long as it was held, up to maxCooldown. The pause lets the
	// nodes that store the decoded data keep up.
	cooldownFactor = 4
	maxCooldown    = 10 * time.Millisecond
	// maxSlotWait is how long work waits for a slot before proceeding without one, so that a flood from one client cannot
	// block the others. Floods are limited by the memory budget, which gives each client a fair share.
	maxSlotWait = 100 * time.Millisecond
)

func newPacer() pacer { return make(pacer, max(1, runtime.GOMAXPROCS(0)/2)) }

// acquire waits up to maxSlotWait for a slot. The caller must call release when its work is done.
func (p pacer) acquire() (release func()) {
	select {
	case p <- struct{}{}:
	case <-time.After(maxSlotWait):
		return func() {}
	}

	begin := time.Now()
	return func() {
		time.AfterFunc(min(cooldownFactor*time.Since(begin), maxCooldown), func() { <-p })
	}
}
