package querylimit

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

var errTimeout = errors.New("timeout")

func ctxWithKey(t *testing.T, name string) context.Context {
	return access.With(t.Context(), &access.Principal{Name: "key:" + name})
}

// runTimed runs a query, and returns how long Run took.
func runTimed(ctx context.Context, limiter *Limiter, timeout time.Duration, f func(context.Context) error) (time.Duration, error) {
	began := time.Now()
	err := limiter.Run(ctx, timeout, errTimeout, f)
	return time.Since(began), err
}

func noopQuery(context.Context) error { return nil }

// blockUntil returns a query that ignores its context.
func blockUntil(end <-chan struct{}) func(context.Context) error {
	return func(context.Context) error {
		<-end
		return nil
	}
}

func TestOneKeyCannotTakeBothSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := New(Config{MaxConcurrent: 2, MaxPending: 128})
		endA := make(chan struct{})
		endB := make(chan struct{})
		defer close(endB)
		start := func(name string, end chan struct{}) {
			go func() { _ = limiter.Run(ctxWithKey(t, name), time.Hour, errTimeout, blockUntil(end)) }()
			synctest.Wait()
		}

		start("a", endA)
		if waited, err := runTimed(ctxWithKey(t, "a"), limiter, time.Minute, noopQuery); !errors.Is(err, errBusy) || waited != slotWaitTimeout {
			t.Errorf("a second query of the same key: got %v after %v, want it rejected after %v", err, waited, slotWaitTimeout)
		}
		if waited, err := runTimed(ctxWithKey(t, "b"), limiter, time.Minute, noopQuery); err != nil || waited != 0 {
			t.Errorf("another key: got %v after %v, want a slot at once", err, waited)
		}

		start("b", endB)
		time.AfterFunc(time.Second, func() { close(endA) })
		if waited, err := runTimed(ctxWithKey(t, "c"), limiter, time.Minute, noopQuery); err != nil || waited != time.Second {
			t.Errorf("a third key: got %v after %v, want a slot when the first query ends", err, waited)
		}
	})
}

func TestAQueryThatIgnoresItsDeadlineLosesItsSlotAndIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := New(Config{Noun: "test queries", MaxConcurrent: 2, MaxPending: 128})
		end := make(chan struct{})

		if took, err := runTimed(ctxWithKey(t, "a"), limiter, time.Second, blockUntil(end)); !errors.Is(err, errTimeout) || took != time.Second+abandonAfter {
			t.Errorf("got %v after %v, want the timeout after %v", err, took, time.Second+abandonAfter)
		}
		if waited, err := runTimed(ctxWithKey(t, "a"), limiter, time.Second, noopQuery); err != nil || waited != stuckAfter {
			t.Errorf("the next query of the key: got %v after %v, want a slot after %v", err, waited, stuckAfter)
		}
		if got := limiter.HealthIssues(); len(got) != 1 || got[0].Kind != "work_stuck" {
			t.Errorf("got the health issues %v, want work_stuck", got)
		}

		// The key cannot pile up more stuck queries than there are slots, and other keys are not affected.
		_, _ = runTimed(ctxWithKey(t, "a"), limiter, time.Second, blockUntil(end))
		if _, err := runTimed(ctxWithKey(t, "a"), limiter, time.Second, noopQuery); !errors.Is(err, errBusy) {
			t.Errorf("after two stuck queries: got %v, want the key rejected", err)
		}
		if waited, err := runTimed(ctxWithKey(t, "b"), limiter, time.Second, noopQuery); err != nil || waited != 0 {
			t.Errorf("another key: got %v after %v, want a slot at once", err, waited)
		}

		close(end)
		synctest.Wait()
		if got := limiter.HealthIssues(); len(got) != 0 {
			t.Errorf("got the health issues %v after the queries have ended", got)
		}
	})
}

func TestAStuckQueryDoesNotBlockShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		draining := make(chan struct{})
		end := make(chan struct{})
		defer close(end)
		limiter := New(Config{MaxConcurrent: 2, MaxPending: 128, Draining: draining})

		time.AfterFunc(time.Second, func() { close(draining) })
		if took, err := runTimed(ctxWithKey(t, "a"), limiter, time.Minute, blockUntil(end)); !errors.Is(err, errInterrupted) || took != time.Second+abandonAfter {
			t.Errorf("got %v after %v, want an interruption after %v", err, took, time.Second+abandonAfter)
		}
	})
}

func TestAPanicReachesTheGoroutineOfTheRequest(t *testing.T) {
	limiter := New(Config{MaxConcurrent: 1, MaxPending: 128})
	defer func() {
		if got := fmt.Sprint(recover()); !strings.HasPrefix(got, "broken") {
			t.Errorf("got the panic %.50q, want that of the query", got)
		}
		if err := limiter.Run(ctxWithKey(t, "a"), time.Minute, errTimeout, noopQuery); err != nil {
			t.Errorf("the next query: %v", err)
		}
	}()
	_ = limiter.Run(ctxWithKey(t, "a"), time.Minute, errTimeout, func(context.Context) error { panic("broken") })
}
