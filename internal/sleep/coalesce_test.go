package sleep_test

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

func TestCoalescedCallersSeeEveryEarlierChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sleep.NewCoalescer(10 * time.Millisecond)
		var source, cache, runs atomic.Int64
		refresh := func() error {
			runs.Add(1)
			read := source.Load()
			time.Sleep(time.Millisecond)
			cache.Store(read)
			return nil
		}

		// A thousand callers arrive within 100 ms.
		var callers sync.WaitGroup
		for range 1000 {
			callers.Go(func() {
				written := source.Add(1)
				if err := c.Do(t.Context(), refresh); err != nil || cache.Load() < written {
					t.Errorf("after change %d, the cache has change %d; error %v", written, cache.Load(), err)
				}
			})
			time.Sleep(100 * time.Microsecond)
		}
		callers.Wait()

		if runs.Load() > 20 {
			t.Errorf("got %d runs, want at most 20", runs.Load())
		}
	})
}

func TestCoalescerNeitherDelaysALoneCallerNorSharesAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := sleep.NewCoalescer(time.Second)
		failure := errors.New("failed")
		begin := time.Now()

		for _, want := range []error{nil, failure, nil, failure} {
			if err := c.Do(t.Context(), func() error { return want }); !errors.Is(err, want) {
				t.Errorf("got %v, want %v", err, want)
			}
		}
		if took := time.Since(begin); took != 0 {
			t.Errorf("the calls took %v", took)
		}
	})
}
