package watchers

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestASlowWatcherOfTheCatalogDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all Set
		var group sync.WaitGroup
		var calls atomic.Int32
		defer all.Add(t.Context(), &group, func() { time.Sleep(time.Minute) })()
		defer all.Add(t.Context(), &group, func() { calls.Add(1) })()

		for want := int32(1); want <= 3; want++ {
			all.Notify()
			synctest.Wait()
			if got := calls.Load(); got != want {
				t.Errorf("got %d calls, want %d", got, want)
			}
		}
	})
}

func TestNotifyAndWaitWaitsForNextCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all Set
		var group sync.WaitGroup
		defer all.Add(t.Context(), &group, func() { time.Sleep(time.Second) })()

		all.Notify()
		synctest.Wait()

		begin := time.Now()
		if err := all.NotifyAndWait(t.Context()); err != nil || time.Since(begin) != 2*time.Second {
			t.Errorf("got %v after %v, want to wait for the call in progress and the next one", err, time.Since(begin))
		}
	})
}
