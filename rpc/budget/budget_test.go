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

// fill reserves in steps for a principal until it is rejected, and returns its claim with the total.
func fill(b *Budget, principal string, step int64) (c *Claim, total int64) {
	c = b.Begin(access.Account{Name: principal})
	for c.Try(step) == nil {
		total += step
	}
	return c, total
}

func TestAPrincipalGetsAsMuchAsItLeavesFree(t *testing.T) {
	b := New(size)
	for i, want := range []int64{size / 2, size / 4, size / 8} {
		if _, got := fill(b, fmt.Sprint(i), Small); got != want {
			t.Errorf("principal %d got %d MiB, want %d", i, got/mib, want/mib)
		}
	}
}

func TestLargeReservationsLeaveRoomForSmallOnesOfTheSamePrincipal(t *testing.T) {
	b := New(size)
	if _, got := fill(b, "shop", mib); got != size*3/8 {
		t.Errorf("large reservations got %d MiB, want %d", got/mib, size*3/8/mib)
	}

	if _, got := fill(b, "shop", Small); got != size/8 {
		t.Errorf("small reservations then got %d MiB, want %d", got/mib, size/8/mib)
	}
}

func TestEachPrincipalGetsALittleOfABudgetThatIsUsedUp(t *testing.T) {
	b := New(size)
	b.Begin(access.Account{Name: "shop"}).Add(2 * size)
	if _, got := fill(b, "bank", Small); got != floor {
		t.Errorf("got %d bytes, want %d", got, floor)
	}
}

func TestAReservationWaitsUntilThereIsRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		full, _ := fill(b, "shop", mib)
		time.AfterFunc(time.Second, full.End)

		begin := time.Now()
		if err := b.Begin(access.Account{Name: "shop"}).Reserve(t.Context(), mib); err != nil || time.Since(begin) != time.Second {
			t.Errorf("got %v after %v, want room after a second", err, time.Since(begin))
		}

		if got := b.Usage(); got.Used != mib || got.Largest != mib {
			t.Errorf("got %+v, want one MiB in use", got)
		}
	})
}

func TestOnlyFewReservationsWaitAndOnlyBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		_, before := fill(b, "shop", mib)

		waited := make(chan time.Duration)
		begin := time.Now()
		for range maxWaiting + 1 {
			go func() {
				if err := b.Begin(access.Account{Name: "shop"}).Reserve(t.Context(), mib); !errors.Is(err, fsm.ErrOverloaded) {
					t.Errorf("got %v, want fsm.ErrOverloaded", err)
				}
				waited <- time.Since(begin)
			}()
		}

		if got := <-waited; got != 0 {
			t.Errorf("the first rejection came after %v, want at once", got)
		}

		for range maxWaiting {
			if got := <-waited; got != maxWait {
				t.Fatalf("rejected after %v, want %v", got, maxWait)
			}
		}

		if got := b.Usage().Used; got != before {
			t.Errorf("%d bytes are in use, want %d as before", got, before)
		}
	})
}

func TestClaimsThatAllNeedMoreDoNotDeadlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		claims := make([]*Claim, 20)
		for i := range claims { // all of them first, or an early one would still find room
			claims[i] = b.Begin(access.Account{Name: "shop"})
			claims[i].Add(5 * mib)
		}

		var all sync.WaitGroup
		for _, c := range claims {
			all.Go(func() {
				defer c.End()
				for range 10 {
					if err := c.Reserve(t.Context(), 4*mib); err != nil {
						t.Errorf("got %v, want room", err)
					}
					time.Sleep(time.Millisecond)
				}

				if got := b.Usage().Used; got > 140*mib {
					t.Errorf("%d MiB are in use, want that only one claim exceeds the share", got/mib)
				}
			})
		}
		all.Wait()

		if b.all.used != 0 || len(b.shares) != 0 {
			t.Errorf("%d bytes and %d shares are left, want none", b.all.used, len(b.shares))
		}
	})
}

func TestARequestThatCanNeverFitIsInvalid(t *testing.T) {
	err := New(size).Begin(access.Account{Name: "shop"}).Reserve(t.Context(), size/2)
	if rejection, ok := errors.AsType[*fsm.Error](err); !ok || rejection.Code != fsm.Invalid {
		t.Errorf("got %v, want an error that does not invite a retry", err)
	}
}

func TestAClaimThatHasEndedCountsNothing(t *testing.T) {
	b := New(size)
	c := b.Begin(access.Account{Name: "shop"})
	c.Add(mib)
	c.End()
	c.Add(-mib)

	c.End()
	if err := c.Reserve(t.Context(), mib); err != nil || b.Usage().Used != 0 {
		t.Errorf("got %v and %d bytes in use, want no error and none", err, b.Usage().Used)
	}
}

func TestIdleStreamsLeaveRoomForTheRequestsOfTheirPrincipal(t *testing.T) {
	b := New(192 << 20)
	var streams []*Claim
	for c := b.Begin(access.Account{Name: "shop"}); c.TryLasting(32<<10) == nil; c = b.Begin(access.Account{Name: "shop"}) {
		streams = append(streams, c)
	}

	if len(streams) != 2048 {
		t.Errorf("%d streams have fitted, want a third of the budget", len(streams))
	}
	if err := b.Begin(access.Account{Name: "shop"}).Try(4 << 20); err != nil {
		t.Errorf("a large request: %v", err)
	}

	for _, c := range streams {
		c.End()
	}

	if err := b.Begin(access.Account{Name: "shop"}).TryLasting(32 << 10); err != nil {
		t.Errorf("after the streams have ended: %v", err)
	}
}

func TestTheStreamsOfOthersLeaveAPrincipalWithStreamsRoomForRequests(t *testing.T) {
	b := New(192 << 20)
	for _, principal := range []string{"shop", "a", "b", "c", "d", "e", "f", "g"} {
		for b.Begin(access.Account{Name: principal}).TryLasting(32<<10) == nil {
		}
	}

	if err := b.Begin(access.Account{Name: "shop"}).Try(Small); err != nil {
		t.Errorf("a small request: %v", err)
	}
	if err := b.Begin(access.Account{Name: "shop"}).Reserve(t.Context(), 8<<20); err != nil {
		t.Errorf("a list: %v", err)
	}
}

func TestAMovedClaimUsesTheOtherShare(t *testing.T) {
	b := New(192 << 20)
	viewer := b.Begin(access.Account{Name: ""})
	b.Begin(access.Account{Name: ""}).Add(96 << 20)
	viewer.Add(100)

	viewer.MoveTo(access.Account{Name: "admin"})
	if err := viewer.Try(1 << 20); err != nil || b.Usage().Largest != 96<<20 {
		t.Errorf("got %v and %+v, want room, and nothing left in the first share", err, b.Usage())
	}
}
