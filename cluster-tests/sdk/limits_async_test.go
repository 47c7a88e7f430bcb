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

func TestLeasesAcrossClientsNeverExceedLimit(t *testing.T) {
	admin, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(300))
	const numClients, goroutinesPerClient = 3, 4
	var mu sync.Mutex
	passed := 0
	began := time.Now()

	var running sync.WaitGroup
	clients := make([]*client.Client, numClients)
	for i := range clients {
		clients[i], _ = dialCluster(t, 0)
		for range goroutinesPerClient {
			running.Go(func() {
				for range 60 { // 720 in total
					d, err := clients[i].Limits().Async(t.Context(), req)
					if err != nil || d.Fallback {
						t.Errorf("Async() = %+v, %v, want a decision without the fallback", d, err)
						return
					}

					if !d.Allowed && d.RetryAfter <= 0 {
						t.Errorf("Async() = %+v, want a positive RetryAfter on denial", d)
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
		t.Fatalf("allowed %d requests, want 1 to 300", passed)
	}

	// Close returns unused tokens to the cluster.
	for _, c := range clients {
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
	}

	// Allowed and remaining tokens must add up to the limit. The sum may be lower if the test ran long enough (about a
	// second) for a token lease to expire.
	took := time.Since(began)
	if sum := passed + int(remaining(t, admin, req)); sum > 300 || (sum < 300 && took < 800*time.Millisecond) {
		t.Errorf("allowed = %d, allowed + remaining = %d after %v, want a sum of 300", passed, sum, took)
	}
}

func TestCloseReturnsUnusedLeasedTokens(t *testing.T) {
	admin, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(10_000))

	// If the lease expires before Close, there are no tokens to return, so the test tries again with a new client.
	eventually(t, "a close in time", func() bool {
		before := remaining(t, admin, req)
		c, _ := dialCluster(t, 0)
		began := time.Now()

		for range 3 {
			if d, err := c.Limits().Async(t.Context(), req); err != nil || !d.Allowed || d.Remaining < 3 {
				t.Fatalf("Async() = %+v, %v, want allowed with at least 3 remaining", d, err)
			}
		}

		leased := before - remaining(t, admin, req)
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
		if time.Since(began) > 450*time.Millisecond { // the SDK returns an idle lease by itself after 500 ms
			return false
		}
		if consumed := before - remaining(t, admin, req); leased <= 3 || consumed != 3 {
			t.Fatalf("leased %d tokens and consumed %d after Close, want more than 3 and exactly 3", leased, consumed)
		}

		return true
	})
}

func TestAsyncDeniesWeightAboveLimit(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(10))
	req.Weight = 11
	if d, err := c.Limits().Async(t.Context(), req); err != nil || d.Allowed || d.RetryAfter <= 0 || d.Fallback {
		t.Errorf("Async(weight 11) = %+v, %v, want denied by the cluster", d, err)
	}
}

// A shard leases at most half of the free tokens, but a request for more than half must still be allowed if the quota covers it.
func TestAsyncAllowsWeightAboveHalfOfQuota(t *testing.T) {
	for _, weight := range []uint32{60, 100} {
		t.Run(fmt.Sprint(weight), func(t *testing.T) {
			c, _ := dialCluster(t, 0)
			req := createPolicy(t, yearlyPolicy(100))
			req.Weight = weight
			if d, err := c.Limits().Async(t.Context(), req); err != nil || !d.Allowed {
				t.Errorf("first Async() = %+v, %v, want allowed", d, err)
			}

			if d, err := c.Limits().Async(t.Context(), req); err != nil || d.Allowed {
				t.Errorf("second Async() = %+v, %v, want denied", d, err)
			}
		})
	}
}

// Concurrency slots cannot be leased, but the on_unavailable mode of their policy still applies.
func TestFallbackAppliesToConcurrencyLimits(t *testing.T) {
	for mode, allowed := range map[string]bool{"allow": true, "deny": false} {
		t.Run(mode, func(t *testing.T) {
			c, n := dialCluster(t, 300*time.Millisecond)
			req := createPolicy(t, &limitspb.CreatePolicyRequest{Algorithm: "concurrency", RateLimit: 1000, TimeWindow: 600, OnUnavailable: mode})
			awaitAllowed(t, c, req)

			n.cut()
			if d, err := c.Limits().Async(t.Context(), req); err != nil || d.Allowed != allowed || !d.Fallback {
				t.Errorf("Async() = %+v, %v, want the fallback's decision", d, err)
			}
		})
	}
}

// awaitAllowed waits until the cluster, not the fallback, allows req. On a busy machine, the first attempts may exceed the client's
// short timeout.
func awaitAllowed(t *testing.T, c *client.Client, req limits.Request) {
	t.Helper()
	eventually(t, "a decision by the cluster", func() bool {
		d, err := c.Limits().Async(t.Context(), req)
		return err == nil && d.Allowed && !d.Fallback
	})
}

// forceFallback lets the client cache the policy of req, cuts the client's network, and waits until Async uses the fallback
// (the policy's on_unavailable mode).
func forceFallback(t *testing.T, c *client.Client, n *network, req limits.Request) {
	t.Helper()
	awaitAllowed(t, c, req)
	n.cut()

	eventually(t, "the fallback decides", func() bool {
		d, err := c.Limits().Async(t.Context(), req)
		if err != nil {
			t.Fatalf("Async() with a cached policy = %v, want no error", err)
		}
		return d.Fallback
	})
}

func TestFallbackAppliesWhileClusterIsUnreachable(t *testing.T) {
	const rate = 50 // per second
	policy := func(mode string) *limitspb.CreatePolicyRequest {
		return &limitspb.CreatePolicyRequest{Algorithm: "fixed_window", RateLimit: rate, TimeWindow: 1, OnUnavailable: mode}
	}

	// decide calls Async repeatedly and counts how often the fallback allows and denies req, until enough(allowed, denied) is true.
	decide := func(t *testing.T, c *client.Client, req limits.Request, enough func(allowed, denied int) bool) (allowed, denied int) {
		t.Helper()
		eventually(t, "enough decisions", func() bool {
			d, err := c.Limits().Async(t.Context(), req)
			switch {
			case err != nil || !d.Fallback:
				t.Fatalf("Async() = %+v, %v, want the fallback's decision", d, err)
			case d.Allowed:
				allowed++
			case d.RetryAfter <= 0:
				t.Fatalf("Async() = %+v, want a positive RetryAfter on denial", d)
			default:
				denied++
			}
			return enough(allowed, denied)
		})

		return allowed, denied
	}

	t.Run("allow", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		req := createPolicy(t, policy("allow"))
		forceFallback(t, c, n, req)

		req.Weight = 10 * rate // far beyond the limit
		if _, denied := decide(t, c, req, func(allowed, denied int) bool { return allowed+denied == 100 }); denied > 0 {
			t.Errorf("denied %d of 100 requests, want 0", denied)
		}
	})

	t.Run("deny", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		req := createPolicy(t, policy("deny"))
		forceFallback(t, c, n, req)
		if allowed, _ := decide(t, c, req, func(allowed, denied int) bool { return allowed+denied == 100 }); allowed > 0 {
			t.Errorf("allowed %d of 100 requests, want 0", allowed)
		}
	})

	t.Run("local", func(t *testing.T) {
		c, n := dialCluster(t, 300*time.Millisecond)
		req := createPolicy(t, policy("local"))
		began := time.Now()
		forceFallback(t, c, n, req)

		// The local bucket fills at the policy's rate. It starts empty, because the client may already have used the cluster's
		// tokens.
		allowed, denied := decide(t, c, req, func(allowed, denied int) bool { return allowed >= 20 && denied > 0 })
		if maxAllowed := time.Since(began).Seconds()*rate + 1; float64(allowed) > maxAllowed {
			t.Errorf("allowed %d and denied %d requests, want at most %.0f allowed", allowed, denied, maxAllowed)
		}
	})
}

func TestFallbackEndsWhenClusterIsReachable(t *testing.T) {
	c, n := dialCluster(t, 300*time.Millisecond)
	p := yearlyPolicy(1000)
	p.OnUnavailable = "deny"
	req := createPolicy(t, p)
	forceFallback(t, c, n, req)
	n.heal()

	eventually(t, "a decision without the fallback", func() bool {
		d, err := c.Limits().Async(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		return d.Allowed && !d.Fallback
	})
}

// The client has never seen the policy, so it has no fallback.
func TestAsyncFailsIfUnreachableAndPolicyNotCached(t *testing.T) {
	c, n := dialCluster(t, 300*time.Millisecond)
	req := createPolicy(t, yearlyPolicy(10))
	n.cut()

	eventually(t, "the error", func() bool { // the first call may still use the dying connection
		d, err := c.Limits().Async(t.Context(), req)
		if err == nil || d.Allowed {
			t.Fatalf("Async() = %+v, %v, want an error", d, err)
		}
		return errors.Is(err, client.ErrUnavailable)
	})

	if _, err := c.Limits().Check(t.Context(), req); !errors.Is(err, client.ErrUnavailable) {
		t.Errorf("Check() = %v, want ErrUnavailable", err)
	}
}

// Whether a deadline or Close interrupts the wait for a lease, the error must match one of the SDK's sentinel errors.
func TestInterruptedLeaseWaitReturnsSDKError(t *testing.T) {
	req := createPolicy(t, yearlyPolicy(100))
	c, n := dialCluster(t, 0)
	n.cut()

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()

	if _, err := c.Limits().Async(ctx, req); !errors.Is(err, client.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Async() past its deadline = %v, want ErrUnavailable and DeadlineExceeded", err)
	}

	errCh := make(chan error, 1)
	go func() {
		_, err := c.Limits().Async(t.Context(), limits.Request{Client: "never seen"})
		errCh <- err
	}()

	time.Sleep(50 * time.Millisecond)
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}

	if err := <-errCh; !errors.Is(err, client.ErrClosed) {
		t.Errorf("Async() interrupted by Close = %v, want ErrClosed", err)
	}
}
