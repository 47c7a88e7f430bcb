package flags

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestOneClientCannotTakeAllConcurrencySlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := withLimit(newLimiter(), func(ctx context.Context, d time.Duration) (*int, error) { return nil, sleep.For(ctx, d) })
		try := func(name string, d time.Duration) error {
			_, err := f(access.With(t.Context(), access.Unrestricted(name)), d)
			return err
		}

		flood := func(name string) {
			for range maxConcurrent {
				go func() { _ = try(name, time.Minute) }()
			}
			synctest.Wait()
		}

		flood("bank")
		if err := try("shop", 0); err != nil {
			t.Errorf("got %v while one client is busy, want a concurrency slot", err)
		}

		flood("mail")
		if err := try("shop", 0); err == nil || serve.KindOf(err) != serve.Overloaded {
			t.Errorf("got %v while all concurrency slots are taken, want OVERLOADED", err)
		}

		time.Sleep(time.Minute)
		if err := try("bank", 0); err != nil {
			t.Errorf("got %v after the slow requests finished, want a concurrency slot", err)
		}
	})
}
