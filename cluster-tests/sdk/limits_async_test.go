package sdk_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

func TestAllHoldersOfLeasesTogetherNeverExceedTheLimit(t *testing.T) {
	admin, _ := dialCluster(t, 0)
	q := limit(t, yearly(300))
	const holders, callers = 3, 4
	var mu sync.Mutex
	passed := 0
	began := time.Now()

	var running sync.WaitGroup
	clients := make([]*client.Client, holders)
	for i := range clients {
		clients[i], _ = dialCluster(t, 0)
		for range callers {
			running.Go(func() {
				for range 60 { // 720 in total
					d, err := clients[i].Limits().Async(t.Context(), q)
					if err != nil || d.Fallback {
						t.Errorf("%+v, %v", d, err)
						return
					}

					if !d.Allowed && d.RetryAfter <= 0 {
						t.Errorf("denied without a time to wait: %+v", d)
					}

					if d.Allowed {
						mu.Lock()
						passed++
						mu.Unlock()
					}
				}
			})
		}
	}
	running.Wait()

	if passed > 300 || passed == 0 {
		t.Fatalf("%d passed a limit of 300", passed)
	}

	// Close returns unused tokens, so exactly the rest is available afterwards.
	for _, c := range clients {
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
	}

	// Only the tokens of leases that expired, which takes about a second, are lost.
	took := time.Since(began)
	if sum := passed + int(left(t, admin, q)); sum > 300 || (sum < 300 && took < 800*time.Millisecond) {
		t.Errorf("%d passed; together with the rest that is %d of 300, after %v", passed, sum, took)
	}
}

func TestCloseReturnsTheUnusedTokensOfALease(t *testing.T) {
	admin, _ := dialCluster(t, 0)
	q := limit(t, yearly(10_000))

	// If the lease expires before the close, there is nothing to return, and the round is repeated.
	eventually(t, "a close in time", func() bool {
		before := left(t, admin, q)
		c, _ := dialCluster(t, 0)
		began := time.Now()

		for range 3 {
			if d, err := c.Limits().Async(t.Context(), q); err != nil || !d.Allowed || d.Remaining < 3 {
				t.Fatalf("%+v, %v", d, err)
			}
		}

		held := before - left(t, admin, q)
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
		if time.Since(began) > 800*time.Millisecond {
			return false
		}
		if gone := before - left(t, admin, q); held <= 3 || gone != 3 {
			t.Fatalf("three tokens were used; the lease took %d, and after the close %d are missing", held, gone)
		}

		return true
	})
}

func TestAsyncDeniesMoreThanTheLimit(t *testing.T) {
	c, _ := dialCluster(t, 0)
	q := limit(t, yearly(10))
	q.Weight = 11
	if d, err := c.Limits().Async(t.Context(), q); err != nil || d.Allowed || d.RetryAfter <= 0 || d.Fallback {
		t.Errorf("%+v, %v", d, err)
	}
}

// A shard leases at most half of the free tokens. A request for more than that must not be denied for this reason.
func TestAsyncAllowsALargePartOfAnUnusedQuota(t *testing.T) {
	for _, weight := range []uint32{60, 100} {
		t.Run(fmt.Sprint(weight), func(t *testing.T) {
			c, _ := dialCluster(t, 0)
			q := limit(t, yearly(100))
			q.Weight = weight
			if d, err := c.Limits().Async(t.Context(), q); err != nil || !d.Allowed {
				t.Errorf("%+v, %v", d, err)
			}

			if d, err := c.Limits().Async(t.Context(), q); err != nil || d.Allowed {
				t.Errorf("more than is left: %+v, %v", d, err)
			}
		})
	}
}

// Slots cannot be leased, but their policy's on_unavailable applies too.
func TestTheFallbackAppliesToLimitsThatCannotBeLeased(t *testing.T) {
	for mode, allowed := range map[string]bool{"allow": true, "deny": false} {
		t.Run(mode, func(t *testing.T) {
			c, n := dialCluster(t, 300*time.Millisecond)
			q := limit(t, &limitspb.CreatePolicyRequest{Algorithm: "concurrency", RateLimit: 1000, TimeWindow: 600, OnUnavailable: mode})
			decided(t, c, q)

			n.cut()
			if d, err := c.Limits().Async(t.Context(), q); err != nil || d.Allowed != allowed || !d.Fallback {
				t.Errorf("%+v, %v", d, err)
			}
		})
	}
}

// decided waits until the cluster allows a request. On a busy machine, the first attempts may exceed the client's short
// timeout.
func decided(t *testing.T, c *client.Client, q limits.Request) {
	t.Helper()
	eventually(t, "a decision by the cluster", func() bool {
		d, err := c.Limits().Async(t.Context(), q)
		return err == nil && d.Allowed && !d.Fallback
	})
}

// lose makes a client learn a policy, cuts its network and waits until the fallback decides.
func lose(t *testing.T, c *client.Client, n *network, q limits.Request) {
	t.Helper()
	decided(t, c, q)
	n.cut()

	eventually(t, "the fallback decides", func() bool {
		d, err := c.Limits().Async(t.Context(), q)
		if err != nil {
			t.Fatalf("the policy is known, but Async returned %v", err)
		}
		return d.Fallback
	})
}

func TestTheFallbackOfThePolicyAppliesWhileTheClusterIsUnreachable(t *testing.T) {
	const rate = 50 // per second
	policy := func(mode string) *limitspb.CreatePolicyRequest {
		return &limitspb.CreatePolicyRequest{Algorithm: "fixed_window", RateLimit: rate, TimeWindow: 1, OnUnavailable: mode}
	}

	// decide counts decisions of the fallback until enough returns true.
	decide := func(t *testing.T, c *client.Client, q limits.Request, enough func(allowed, denied int) bool) (allowed, denied int) {
		t.Helper()
		eventually(t, "enough decisions", func() bool {
			d, err := c.Limits().Async(t.Context(), q)
			switch {
			case err != nil || !d.Fallback:
				t.Fatalf("got a decision without the fallback: %+v, %v", d, err)
			case d.Allowed:
				allowed++
			case d.RetryAfter <= 0:
				t.Fatalf("denied without a time to wait: %+v", d)
			default:
				denied++
			}
			return enough(allowed, denied)
		})

		return allowed, denied
	}

	t.Run("allow", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		q := limit(t, policy("allow"))
		lose(t, c, n, q)

		q.Weight = 10 * rate // far beyond the limit
		if _, denied := decide(t, c, q, func(allowed, denied int) bool { return allowed+denied == 100 }); denied > 0 {
			t.Errorf("%d of 100 denied", denied)
		}
	})

	t.Run("deny", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		q := limit(t, policy("deny"))
		lose(t, c, n, q)
		if allowed, _ := decide(t, c, q, func(allowed, denied int) bool { return allowed+denied == 100 }); allowed > 0 {
			t.Errorf("%d of 100 allowed", allowed)
		}
	})

	t.Run("local", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		q := limit(t, policy("local"))
		began := time.Now()
		lose(t, c, n, q)

		// The bucket starts empty, so that the client does not use the limit twice, and fills at the policy's rate.
		allowed, denied := decide(t, c, q, func(allowed, denied int) bool { return allowed >= 20 && denied > 0 })
		if most := time.Since(began).Seconds()*rate + 1; float64(allowed) > most {
			t.Errorf("%d allowed, %d denied; at that rate at most %.0f", allowed, denied, most)
		}
	})
}

func TestTheClusterDecidesAgainWhenItIsReachable(t *testing.T) {
	c, n := dialCluster(t, 300*time.Millisecond)
	p := yearly(1000)
	p.OnUnavailable = "deny"
	q := limit(t, p)
	lose(t, c, n, q)
	n.heal()

	eventually(t, "a decision without the fallback", func() bool {
		d, err := c.Limits().Async(t.Context(), q)
		if err != nil {
			t.Fatal(err)
		}
		return d.Allowed && !d.Fallback
	})
}

// The client has never seen the policy, so it has no fallback.
func TestAnUnreachableClusterIsAnErrorIfThePolicyIsUnknown(t *testing.T) {
	c, n := dialCluster(t, 300*time.Millisecond)
	q := limit(t, yearly(10))
	n.cut()

	eventually(t, "the error", func() bool { // the first call may still use the dying connection
		d, err := c.Limits().Async(t.Context(), q)
		if err == nil || d.Allowed {
			t.Fatalf("%+v, %v", d, err)
		}
		return errors.Is(err, client.ErrUnavailable)
	})

	if _, err := c.Limits().Check(t.Context(), q); !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("check: %v", err)
	}
}

// However the wait for a lease ends, the error is one of the SDK's.
func TestTheWaitForALeaseEndsWithAnErrorOfTheSDK(t *testing.T) {
	q := limit(t, yearly(100))
	c, n := dialCluster(t, 0)
	n.cut()

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()

	if _, err := c.Limits().Async(ctx, q); !errors.Is(err, client.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("at the caller's deadline: %v", err)
	}

	waited := make(chan error, 1)
	go func() {
		_, err := c.Limits().Async(t.Context(), limits.Request{Client: "never seen"})
		waited <- err
	}()

	time.Sleep(50 * time.Millisecond)
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}

	if err := <-waited; !errors.Is(err, client.ErrClosed) {
		t.Errorf("at Close: %v", err)
	}
}
