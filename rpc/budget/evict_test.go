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

// fillPublic reserves step bytes for one new public account after another until the pool is full, and calls each with every claim.
func fillPublic(b *Budget, step int64, each func(*Claim)) {
	for i := int64(0); i < b.public.size/step-1; i++ {
		c := b.Begin(public(i))
		c.Add(step)
		each(c)
	}
}

// attachedRequest is a request whose client has sent nothing yet.
type attachedRequest struct {
	ctx    context.Context
	body   io.Reader
	client *io.PipeWriter
}

func attach(t *testing.T, c *Claim) attachedRequest {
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
			c := b.Begin(public(i))
			_ = c.Reserve(t.Context(), mib) // most are rejected
			_ = c.Try(Small)
			_ = c.TryLasting(32 << 10)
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
	for c := b.Begin(public("eve")); c.Try(Small) == nil; {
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
				moving := b.Begin(public("eve"))
				stalled := b.Begin(public("eve"))
				moving.Add(Small)
				stalled.Add(3 * Small)
				b.Begin(public("busy")).Add(size/3 - 4*Small)

				first := attach(t, moving)
				second := attach(t, stalled)
				first.receive()
				second.receive()
				time.Sleep(stallTimeout)
				_, _ = first.client.Write(make([]byte, minProgressBytes))
				synctest.Wait()

				// ann would use more than eve, so eve's usage alone does not justify an eviction.
				newcomer := b.Begin(public(name))
				if name == "ann" {
					newcomer.Add(4 * Small)
				}
				_ = newcomer.Try(1)
				if first.isEvicted() || !second.isEvicted() {
					t.Errorf("evicted: the moving body %v, the stalled one %v; want only the stalled one", first.isEvicted(), second.isEvicted())
				}
				if err := stalled.Try(1); !errors.Is(err, ErrFull) {
					t.Errorf("an evicted claim got %v for more memory, want ErrFull", err)
				}
			})
		})
	}
}

func TestWaitingRequestEvictsBodiesThatStallLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		fillPublic(b, 64<<10, func(c *Claim) { attach(t, c).receive() })
		synctest.Wait()

		began := time.Now()
		if err := b.Begin(public("ann")).Reserve(t.Context(), Small); err != nil || time.Since(began) != stallTimeout {
			t.Errorf("got %v after %v, want success after %v", err, time.Since(began), stallTimeout)
		}
	})
}

func TestOnlySmallerAccountEvictsIdleStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		var streams []attachedRequest
		fillPublic(b, 64<<10, func(c *Claim) {
			streams = append(streams, attach(t, c))
		})
		if err := b.Begin(public("ann")).Try(64 << 10); err == nil {
			t.Fatal("a request that is being executed was evicted")
		}

		for c := range b.evictable {
			c.Idle()
		}
		if err := b.Begin(public("eve")).Try(Small); err == nil {
			t.Error("a larger account has displaced smaller ones")
		}
		if err := b.Begin(public("ann")).Try(64 << 10); err != nil || !streams[0].isEvicted() || b.Usage().Evicted != 1 {
			t.Errorf("got %v and %d evictions, want success after evicting the oldest stream", err, b.Usage().Evicted)
		}
	})
}

func TestAuthenticatedRequestIsNeverEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c := b.Begin(public("address"))
		request := attach(t, c)
		request.receive()
		c.MoveTo(access.Account{Name: "key:shop"})
		c.Add(size / 4)
		time.Sleep(time.Minute)

		fillPublic(b, Small, func(*Claim) {})
		if err := b.Begin(public("ann")).Try(Small); err == nil {
			t.Error("a full pool has granted memory")
		}
		if request.isEvicted() {
			t.Error("the request was evicted after its key was accepted")
		}
	})
}

// largeBody returns a request that has begun to receive its body, and uses the whole public pool.
func largeBody(t *testing.T, b *Budget) (*Claim, attachedRequest) {
	c := b.Begin(public("bob"))
	c.Add(b.public.size)
	request := attach(t, c)
	request.receive()
	synctest.Wait()
	return c, request
}

func TestSmallerAccountEvictsBodyOnlyOnceItsClientStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c, request := largeBody(t, b)
		ann := b.Begin(public("ann"))
		if ann.Try(1) == nil {
			t.Fatal("a body that makes progress was evicted")
		}

		resume := c.Busy()
		time.Sleep(time.Minute)
		if ann.Try(1) == nil {
			t.Fatal("a body was evicted while it waited for the node")
		}
		resume()
		if ann.Try(1) == nil {
			t.Fatal("a body was evicted before its client had time to resume sending")
		}

		time.Sleep(stallTimeout)
		if err := ann.Try(1); err != nil || !request.isEvicted() {
			t.Errorf("got %v, want success after evicting the stalled body", err)
		}
	})
}

func TestSmallerAccountEvictsBodyThatTrickles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		_, request := largeBody(t, b)
		ann := b.Begin(public("ann"))

		for began := time.Now(); time.Since(began) < slowBodyTimeout; time.Sleep(stallTimeout / 2) {
			if ann.Try(1) == nil {
				t.Fatalf("the body was evicted after %v", time.Since(began))
			}
			_, _ = request.client.Write(make([]byte, minProgressBytes))
			synctest.Wait()
		}

		if err := ann.Try(1); err != nil || !request.isEvicted() {
			t.Errorf("got %v, want success after evicting the slow body", err)
		}
	})
}

func TestSpareMemoryNeverEvicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(size)
		c, request := largeBody(t, b)
		time.Sleep(stallTimeout)

		ann := b.Begin(public("ann"))
		if err := ann.TrySpare(mib); !errors.Is(err, ErrFull) || request.isEvicted() {
			t.Errorf("got %v and %d evictions from a full pool, want ErrFull and none", err, b.Usage().Evicted)
		}

		c.End()
		if err := ann.TrySpare(mib); err != nil || b.Usage().Used != mib {
			t.Errorf("got %v and %d used bytes from an empty pool, want 1 MiB", err, b.Usage().Used)
		}
	})
}
