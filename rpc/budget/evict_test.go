package budget

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func public(name any) access.Account { return access.Account{Name: fmt.Sprint(name), Public: true} }

// fillPublic reserves step bytes for one new public account after another until the pool is full, and passes every reservation to the
// callback each.
func fillPublic(b *Budget, step int64, each func(*Reservation)) {
	for i := int64(0); i < b.public.size/step-1; i++ {
		c := b.NewReservation(public(i))
		c.ForceReserve(step)
		each(c)
	}
}

// attachedRequest is a request whose client has sent nothing yet.
type attachedRequest struct {
	ctx    context.Context
	body   io.Reader
	client *io.PipeWriter
}

func attach(t *testing.T, c *Reservation) attachedRequest {
	from, client := io.Pipe()
	_, r, detach := c.Attach(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", from))
	t.Cleanup(func() {
		_ = client.Close()
		detach()
	})
	return attachedRequest{r.Context(), r.Body, client}
}

func (a attachedRequest) receive() { go func() { _, _ = io.Copy(io.Discard, a.body) }() }

func (a attachedRequest) isEvicted() bool {
	synctest.Wait()
	return a.ctx.Err() != nil
}

func TestPublicAccountsTogetherAreLimitedToOneThirdOfBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		for i := range 2000 {
			c := b.NewReservation(public(i))
			_ = c.Reserve(t.Context(), mib) // most are rejected
			_ = c.TryReserve(MaxSmallReservation)
			_ = c.TryReserveLongLived(32 << 10)
		}

		if u := b.Usage(); u.Used > size/3 || u.Used < size/4 || u.PublicUsed != u.Used {
			t.Errorf("public accounts use %d of %d bytes, and %d are reported; want up to a third", u.Used, size, u.PublicUsed)
		}
		if _, got := fill(b, "shop", mib); got < size/5 {
			t.Errorf("an API key then gets %d MiB for large requests, want a fifth of the budget", got/mib)
		}
	})
}

func TestPublicAccountIsLimitedToHalfOfPublicPool(t *testing.T) {
	b := New(size)
	for c := b.NewReservation(public("eve")); c.TryReserve(MaxSmallReservation) == nil; {
	}
	if got := b.Usage().Used; got != size/6 {
		t.Errorf("one account got %d MiB, want %d", got/mib, size/6/mib)
	}
}

func TestEvictionPicksStalledBodyOverProgressingBody(t *testing.T) {
	for _, name := range []string{"eve", "ann"} {
		t.Run("by "+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := New(size)
				moving := b.NewReservation(public("eve"))
				stalled := b.NewReservation(public("eve"))
				moving.ForceReserve(MaxSmallReservation)
				stalled.ForceReserve(3 * MaxSmallReservation)
				b.NewReservation(public("busy")).ForceReserve(size/3 - 4*MaxSmallReservation)

				first := attach(t, moving)
				second := attach(t, stalled)
				first.receive()
				second.receive()
				time.Sleep(stallTimeout)
				_, _ = first.client.Write(make([]byte, minProgressBytes))
				synctest.Wait()

				// ann would use more than eve, so eve's usage alone does not justify an eviction.
				newcomer := b.NewReservation(public(name))
				if name == "ann" {
					newcomer.ForceReserve(4 * MaxSmallReservation)
				}
				_ = newcomer.TryReserve(1)
				if first.isEvicted() || !second.isEvicted() {
					t.Errorf("evicted: the progressing body %v, the stalled one %v; want only the stalled one", first.isEvicted(), second.isEvicted())
				}
				if err := stalled.TryReserve(1); !errors.Is(err, ErrFull) {
					t.Errorf("an evicted reservation got %v for more memory, want ErrFull", err)
				}
			})
		})
	}
}

func TestWaitingRequestEvictsBodiesThatStallLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		fillPublic(b, 64<<10, func(c *Reservation) { attach(t, c).receive() })
		synctest.Wait()

		began := time.Now()
		if err := b.NewReservation(public("ann")).Reserve(t.Context(), MaxSmallReservation); err != nil || time.Since(began) != stallTimeout {
			t.Errorf("got %v after %v, want success after %v", err, time.Since(began), stallTimeout)
		}
	})
}

func TestOnlySmallerAccountEvictsIdleStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		var streams []attachedRequest
		fillPublic(b, 64<<10, func(c *Reservation) {
			streams = append(streams, attach(t, c))
		})
		if err := b.NewReservation(public("ann")).TryReserve(64 << 10); err == nil {
			t.Fatal("a request that is being executed was evicted")
		}

		for c := range b.evictable {
			c.MarkIdle()
		}
		if err := b.NewReservation(public("eve")).TryReserve(MaxSmallReservation); err == nil {
			t.Error("a larger account has evicted smaller ones")
		}
		if err := b.NewReservation(public("ann")).TryReserve(64 << 10); err != nil || !streams[0].isEvicted() || b.Usage().Evicted != 1 {
			t.Errorf("got %v and %d evictions, want success after evicting the oldest stream", err, b.Usage().Evicted)
		}
	})
}

func TestAuthenticatedRequestIsNeverEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c := b.NewReservation(public("address"))
		request := attach(t, c)
		request.receive()
		c.MoveTo(access.Account{Name: "key:shop"})
		c.ForceReserve(size / 4)
		time.Sleep(time.Minute)

		fillPublic(b, MaxSmallReservation, func(*Reservation) {})
		if err := b.NewReservation(public("ann")).TryReserve(MaxSmallReservation); err == nil {
			t.Error("a full pool has granted memory")
		}
		if request.isEvicted() {
			t.Error("the request was evicted after its key was accepted")
		}
	})
}

// largeBody returns a request that has begun to receive its body, and uses the whole public pool.
func largeBody(t *testing.T, b *Budget) (*Reservation, attachedRequest) {
	c := b.NewReservation(public("bob"))
	c.ForceReserve(b.public.size)
	request := attach(t, c)
	request.receive()
	synctest.Wait()
	return c, request
}

func TestSmallerAccountEvictsBodyOnlyOnceItsClientStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c, request := largeBody(t, b)
		ann := b.NewReservation(public("ann"))
		if ann.TryReserve(1) == nil {
			t.Fatal("a body that makes progress was evicted")
		}

		resume := c.MarkBusy()
		time.Sleep(time.Minute)
		if ann.TryReserve(1) == nil {
			t.Fatal("a body was evicted while it waited for the node")
		}
		resume()
		if ann.TryReserve(1) == nil {
			t.Fatal("a body was evicted before its client had time to resume sending")
		}

		time.Sleep(stallTimeout)
		if err := ann.TryReserve(1); err != nil || !request.isEvicted() {
			t.Errorf("got %v, want success after evicting the stalled body", err)
		}
	})
}

func TestSmallerAccountEvictsBodyThatTrickles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		_, request := largeBody(t, b)
		ann := b.NewReservation(public("ann"))

		for began := time.Now(); time.Since(began) < slowBodyTimeout; time.Sleep(stallTimeout / 2) {
			if ann.TryReserve(1) == nil {
				t.Fatalf("the body was evicted after %v", time.Since(began))
			}
			_, _ = request.client.Write(make([]byte, minProgressBytes))
			synctest.Wait()
		}

		if err := ann.TryReserve(1); err != nil || !request.isEvicted() {
			t.Errorf("got %v, want success after evicting the slow body", err)
		}
	})
}

func TestTryReserveOptionalNeverEvicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c, request := largeBody(t, b)
		time.Sleep(stallTimeout)

		ann := b.NewReservation(public("ann"))
		if err := ann.TryReserveOptional(mib); !errors.Is(err, ErrFull) || request.isEvicted() {
			t.Errorf("got %v and %d evictions from a full pool, want ErrFull and none", err, b.Usage().Evicted)
		}

		c.Release()
		if err := ann.TryReserveOptional(mib); err != nil || b.Usage().Used != mib {
			t.Errorf("got %v and %d used bytes from an empty pool, want 1 MiB", err, b.Usage().Used)
		}
	})
}
