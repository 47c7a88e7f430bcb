package budget

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

const (
	mib  = 1 << 20
	size = 240 * mib
)

// fill reserves step bytes at a time for a principal until that fails. It returns the reservation and the bytes reserved.
func fill(b *Budget, principal string, step int64) (c *Reservation, total int64) {
	c = b.NewReservation(access.Account{Name: principal})
	for c.TryReserve(step) == nil {
		total += step
	}
	return c, total
}

func TestAccountUsageIsLimitedToRemainingFreeMemory(t *testing.T) {
	b := New(size)
	for i, want := range []int64{size / 2, size / 4, size / 8} {
		if _, got := fill(b, fmt.Sprint(i), MaxSmallReservation); got != want {
			t.Errorf("principal %d got %d MiB, want %d", i, got/mib, want/mib)
		}
	}
}

func TestLargeReservationsDoNotStarveSmallOnes(t *testing.T) {
	b := New(size)
	if _, got := fill(b, "shop", mib); got != size*3/8 {
		t.Errorf("large reservations got %d MiB, want %d", got/mib, size*3/8/mib)
	}

	if _, got := fill(b, "shop", MaxSmallReservation); got != size/8 {
		t.Errorf("small reservations then got %d MiB, want %d", got/mib, size/8/mib)
	}
}

func TestAccountGetsGuaranteedMinimumWhenBudgetIsExhausted(t *testing.T) {
	b := New(size)
	b.NewReservation(access.Account{Name: "shop"}).ForceReserve(2 * size)
	if _, got := fill(b, "bank", MaxSmallReservation); got != guaranteedBytes {
		t.Errorf("got %d bytes, want %d", got, guaranteedBytes)
	}
}

func TestReserveWaitsUntilMemoryIsReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		full, _ := fill(b, "shop", mib)
		time.AfterFunc(time.Second, full.Release)

		begin := time.Now()
		if err := b.NewReservation(access.Account{Name: "shop"}).Reserve(t.Context(), mib); err != nil || time.Since(begin) != time.Second {
			t.Errorf("got %v after %v, want success after a second", err, time.Since(begin))
		}

		if got := b.Usage(); got.Used != mib || got.LargestAccount != mib {
			t.Errorf("got %+v, want one MiB in use", got)
		}
	})
}

func TestReserveBoundsWaiterCountAndWaitTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		_, before := fill(b, "shop", mib)

		waited := make(chan time.Duration)
		begin := time.Now()
		for range maxWaitersPerAccount + 1 {
			go func() {
				if err := b.NewReservation(access.Account{Name: "shop"}).Reserve(t.Context(), mib); !errors.Is(err, fsm.ErrOverloaded) {
					t.Errorf("got %v, want fsm.ErrOverloaded", err)
				}
				waited <- time.Since(begin)
			}()
		}

		if got := <-waited; got != 0 {
			t.Errorf("the first rejection came after %v, want at once", got)
		}

		for range maxWaitersPerAccount {
			if got := <-waited; got != maxWait {
				t.Fatalf("rejected after %v, want %v", got, maxWait)
			}
		}

		if got := b.Usage().Used; got != before {
			t.Errorf("%d bytes are in use, want %d as before", got, before)
		}
	})
}

func TestGrowingReservationsDoNotDeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		reservations := make([]*Reservation, 20)
		for i := range reservations { // create all reservations first, or an early Reserve would succeed without waiting
			reservations[i] = b.NewReservation(access.Account{Name: "shop"})
			reservations[i].ForceReserve(5 * mib)
		}

		var all sync.WaitGroup
		for _, c := range reservations {
			all.Go(func() {
				defer c.Release()
				for range 10 {
					if err := c.Reserve(t.Context(), 4*mib); err != nil {
						t.Errorf("Reserve() = %v, want nil", err)
					}
					time.Sleep(time.Millisecond)
				}

				if got := b.Usage().Used; got > 140*mib {
					t.Errorf("%d MiB are in use, want at most one reservation to exceed the share", got/mib)
				}
			})
		}
		all.Wait()

		if b.total.used != 0 || len(b.shares) != 0 {
			t.Errorf("%d bytes and %d shares are left, want none", b.total.used, len(b.shares))
		}
	})
}

func TestReserveRejectsOversizedRequestAsInvalid(t *testing.T) {
	err := New(size).NewReservation(access.Account{Name: "shop"}).Reserve(t.Context(), size/2)
	if rejection, ok := errors.AsType[*fsm.Error](err); !ok || rejection.Code != fsm.Invalid {
		t.Errorf("got %v, want a non-retryable error with the code fsm.Invalid", err)
	}
}

func TestReleasedReservationCountsNoMoreMemory(t *testing.T) {
	b := New(size)
	c := b.NewReservation(access.Account{Name: "shop"})
	c.ForceReserve(mib)
	c.Release()
	c.ForceReserve(-mib)

	c.Release()
	if err := c.Reserve(t.Context(), mib); err != nil || b.Usage().Used != 0 {
		t.Errorf("got %v and %d bytes in use, want no error and none", err, b.Usage().Used)
	}
}

func TestIdleStreamsDoNotStarveRequestsOfSameAccount(t *testing.T) {
	b := New(192 << 20)
	var streams []*Reservation
	for c := b.NewReservation(access.Account{Name: "shop"}); c.TryReserveLongLived(32<<10) == nil; c = b.NewReservation(access.Account{Name: "shop"}) {
		streams = append(streams, c)
	}

	if len(streams) != 2048 {
		t.Errorf("%d streams were admitted, want a third of the budget", len(streams))
	}
	if err := b.NewReservation(access.Account{Name: "shop"}).TryReserve(4 << 20); err != nil {
		t.Errorf("TryReserve(4 MiB) = %v, want nil", err)
	}

	for _, c := range streams {
		c.Release()
	}

	if err := b.NewReservation(access.Account{Name: "shop"}).TryReserveLongLived(32 << 10); err != nil {
		t.Errorf("TryReserveLongLived() after the streams ended = %v, want nil", err)
	}
}

func TestStreamsOfManyAccountsDoNotStarveRequests(t *testing.T) {
	b := New(192 << 20)
	for _, principal := range []string{"shop", "a", "b", "c", "d", "e", "f", "g"} {
		for b.NewReservation(access.Account{Name: principal}).TryReserveLongLived(32<<10) == nil {
		}
	}

	if err := b.NewReservation(access.Account{Name: "shop"}).TryReserve(MaxSmallReservation); err != nil {
		t.Errorf("TryReserve(MaxSmallReservation) = %v, want nil", err)
	}
	if err := b.NewReservation(access.Account{Name: "shop"}).Reserve(t.Context(), 8<<20); err != nil {
		t.Errorf("Reserve(8 MiB) = %v, want nil", err)
	}
}

func TestMoveToChargesNewAccount(t *testing.T) {
	b := New(192 << 20)
	viewer := b.NewReservation(access.Account{Name: ""})
	b.NewReservation(access.Account{Name: ""}).ForceReserve(96 << 20)
	viewer.ForceReserve(100)

	viewer.MoveTo(access.Account{Name: "admin"})
	if err := viewer.TryReserve(1 << 20); err != nil || b.Usage().LargestAccount != 96<<20 {
		t.Errorf("got %v and %+v, want success, and nothing left on the previous account", err, b.Usage())
	}
}
