package rpc

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestATurnstileSpreadsABurstButHoldsNoFloodBack(t *testing.T) {
	const work = time.Millisecond
	for callers, want := range map[int]time.Duration{8: 7*(1+restFactor)*work + work, 1000: maxTurnWait + work} {
		synctest.Test(t, func(t *testing.T) {
			gate := make(turnstile, 1)
			begin := time.Now()

			var running sync.WaitGroup
			for range callers {
				running.Go(func() {
					defer gate.enter()()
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
