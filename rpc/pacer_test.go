package rpc

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestPacerSpreadsABurstButDoesNotBlockAFlood(t *testing.T) {
	const work = time.Millisecond
	for callers, want := range map[int]time.Duration{8: 7*(1+cooldownFactor)*work + work, 1000: maxSlotWait + work} {
		synctest.Test(t, func(t *testing.T) {
			slots := make(pacer, 1)
			begin := time.Now()

			var running sync.WaitGroup
			for range callers {
				running.Go(func() {
					defer slots.acquire()()
					time.Sleep(work)
				})
			}
			running.Wait()

			if took := time.Since(begin); took != want {
				t.Errorf("%d callers took %v, want %v", callers, took, want)
			}
		})
	}
}
