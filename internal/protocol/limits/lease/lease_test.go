package lease

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/zeebo/xxh3"
)

// fakeShard simulates a shard with one fixed-window limit for each key, and a slow network that loses responses. As in the
// real shard, granted tokens are deducted, and a lease never outlasts its window.
type fakeShard struct {
	limit                       uint32
	windowLength                time.Duration
	requestDelay, responseDelay func() time.Duration // delays of requests and responses
	lose                        func() bool          // whether the next response is lost

	mu       sync.Mutex
	fail     error // if set, all requests fail with it
	keys     map[string]*windowState
	requests []Request
	next     uint64
}

type windowState struct {
	number int64 // index of the current window
	used   uint32
	leases map[uint64]uint32 // granted in this window
}

func newFakeShard(limit uint32, length time.Duration) *fakeShard {
	none := func() time.Duration { return 0 }
	return &fakeShard{limit: limit, windowLength: length, requestDelay: none, responseDelay: none, lose: func() bool { return false }, keys: make(map[string]*windowState)}
}

// set calls change with the shard locked, because requests may be in flight.
func (shard *fakeShard) set(change func()) {
	shard.mu.Lock()
	defer shard.mu.Unlock()
	change()
}

// used returns the number of tokens of key k that are in use according to the shard.
func (shard *fakeShard) used() uint32 {
	shard.mu.Lock()
	defer shard.mu.Unlock()
	return shard.keys["k"].used
}

// numKeys returns the number of keys in a table.
func numKeys(table *Table[string]) int {
	n := 0
	for i := range table.stripes {
		s := &table.stripes[i]
		s.mu.Lock()
		n += len(s.buckets)
		s.mu.Unlock()
	}
	return n
}

func (shard *fakeShard) windowIndex() int64 { return time.Now().UnixNano() / int64(shard.windowLength) }

func (shard *fakeShard) ask(ctx context.Context, key string, req Request) (Grant, error) {
	shard.mu.Lock()
	fail := shard.fail
	shard.mu.Unlock()

	if fail != nil {
		return Grant{}, fail
	}

	time.Sleep(shard.requestDelay())
	g := shard.decide(key, req)
	if shard.lose() {
		<-ctx.Done()
		return Grant{}, ctx.Err()
	}

	time.Sleep(shard.responseDelay())
	return g, nil
}

func (shard *fakeShard) decide(key string, req Request) Grant {
	shard.mu.Lock()
	defer shard.mu.Unlock()

	shard.requests = append(shard.requests, req)
	k := shard.keys[key]
	if k == nil {
		k = &windowState{}
		shard.keys[key] = k
	}

	if n := shard.windowIndex(); n != k.number {
		*k = windowState{number: n, leases: make(map[uint64]uint32)}
	}

	for _, r := range req.Returns {
		if granted, ok := k.leases[r.ID]; ok && r.Unused <= granted {
			k.used -= r.Unused
			delete(k.leases, r.ID)
		}
	}

	left := shard.windowLength - time.Duration(time.Now().UnixNano()%int64(shard.windowLength))
	g := Grant{Leasable: true, TTL: min(req.TTL, left), RetryAfter: left, Fallback: Fallback{Mode: Deny}}
	if g.Granted = min(req.Want, shard.limit-k.used); g.Granted > 0 {
		shard.next++
		g.ID = shard.next
		k.used += g.Granted
		k.leases[g.ID] = g.Granted
	}
	return g
}

// No window may exceed the limit, despite delayed and lost responses. To rule out a table that denies everything, at least
// half of the windows must also allow more than a tenth of the limit.
func TestHoldersTogetherNeverExceedLimit(t *testing.T) {
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 7))
			var mu sync.Mutex // guards random
			delay := func() time.Duration {
				mu.Lock()
				defer mu.Unlock()
				return time.Duration(random.IntN(40)) * time.Millisecond
			}

			const limit = 500
			shard := newFakeShard(limit, time.Second)
			shard.requestDelay = delay
			shard.responseDelay = delay
			shard.lose = func() bool { mu.Lock(); defer mu.Unlock(); return random.IntN(50) == 0 }
			allowed := make(map[int64]int) // by window
			var allowedMu sync.Mutex
			var running sync.WaitGroup
			const seconds = 20

			end := time.Now().Add(seconds * time.Second)
			for holder := range 3 {
				table := New(shard.ask, xxh3.HashString)
				for caller := range 4 {
					running.Go(func() {
						callerRand := rand.New(rand.NewPCG(seed, uint64(holder*4+caller)))
						for time.Now().Before(end) {
							weight := uint32(1 + callerRand.IntN(3))
							d, err := table.Take(t.Context(), "k", weight)
							if err == nil && d.Allowed { // an error means that a response was lost before the fallback was known
								allowedMu.Lock()
								allowed[shard.windowIndex()] += int(weight)
								allowedMu.Unlock()
							}
							time.Sleep(time.Duration(callerRand.IntN(int(4 * time.Millisecond))))
						}
					})
				}

				defer func() {
					ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
					defer cancel()
					table.Close(ctx)
				}()
			}
			running.Wait()

			busy := 0
			for number, n := range allowed {
				if n > limit {
					t.Errorf("seed %d, window %d: got %d tokens allowed, want at most %d", seed, number, n, limit)
				}
				if n > limit/10 {
					busy++
				}
			}

			if busy < seconds/2 {
				t.Errorf("seed %d: only %d of %d windows allowed more than a tenth of the limit: %v", seed, busy, seconds, allowed)
			}
		})
	}
}

// take calls Take for one token of key "k", and fails the test on an error.
func take(t *testing.T, table *Table[string]) Decision {
	t.Helper()
	d, err := table.Take(t.Context(), "k", 1)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestLeaseExpiresAtHolderBeforeShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(1000, time.Hour)
		shard.requestDelay = func() time.Duration { return 100 * time.Millisecond }
		shard.responseDelay = func() time.Duration { return 200 * time.Millisecond }
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		sent := time.Now()
		take(t, table)

		shardEnd := sent.Add(100*time.Millisecond + DefaultTTL)
		b := table.stripes[xxh3.HashString("k")%numStripes].buckets["k"]
		if until := b.grants[0].expiresAt; !until.Before(shardEnd) || until != sent.Add(DefaultTTL-clockDriftMargin) {
			t.Errorf("lease expires %v after the request, want %v; at the shard it expires after %v", until.Sub(sent), DefaultTTL-clockDriftMargin, shardEnd.Sub(sent))
		}
	})
}

func TestLeaseIsRenewedBeforeTokensRunOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(1_000_000, time.Hour)
		shard.requestDelay = func() time.Duration { return 5 * time.Millisecond }
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		take(t, table) // the first take waits for the shard
		slow := 0
		for range 5000 {
			begin := time.Now()
			if d := take(t, table); !d.Allowed {
				t.Fatalf("got %+v, want allowed", d)
			}
			if time.Since(begin) > 0 {
				slow++
			}
			time.Sleep(500 * time.Microsecond)
		}

		if slow > 3 { // a few calls wait until the lease size has adapted to the demand
			t.Errorf("%d of 5000 takes waited for the shard, want at most 3", slow)
		}

		shard.mu.Lock()
		defer shard.mu.Unlock()

		// With 2,000 tokens per second and leases of a second, a few requests per second are enough.
		if n := len(shard.requests); n > 30 {
			t.Errorf("got %d requests in 2.5 seconds, want at most 30", n)
		}
	})
}

func TestDenialIsCachedBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(3, time.Hour)
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		for range 3 {
			if !take(t, table).Allowed {
				t.Fatal("denied within the limit")
			}
		}

		if d := take(t, table); d.Allowed || d.RetryAfter <= 0 {
			t.Fatalf("beyond the limit: got %+v, want denied with a retry time", d)
		}

		var requestsBefore, newRequests int
		shard.set(func() { requestsBefore = len(shard.requests) })

		for range 99 {
			time.Sleep(time.Millisecond)
			if take(t, table).Allowed {
				t.Fatal("allowed beyond the limit")
			}
		}

		if shard.set(func() { newRequests = len(shard.requests) - requestsBefore }); newRequests != 0 {
			t.Errorf("asked the shard %d times within %v, want 0", newRequests, maxDenialTTL)
		}

		// When another holder returns a token, it is soon available here.
		shard.set(func() { shard.limit = 4 })
		time.Sleep(2 * time.Millisecond)
		if !take(t, table).Allowed {
			t.Error("denied although a token is available again")
		}
	})
}

func TestIdleLeasesAreReturned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(100, time.Hour)
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		take(t, table)
		if shard.used() < 2 {
			t.Fatalf("got %d leased tokens, want at least 2", shard.used())
		}

		time.Sleep(DefaultTTL / 4 * 3)
		if used := shard.used(); used != 1 {
			t.Errorf("got %d tokens in use, want 1", used)
		}

		// The key's fallback is remembered for longer, but not forever.
		time.Sleep(idleKeyTTL + time.Second)
		if n := numKeys(table); n != 0 {
			t.Errorf("got %d remembered keys, want 0", n)
		}
	})
}

func TestCloseReturnsAllLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(100, time.Hour)
		table := New(shard.ask, xxh3.HashString)
		for range 5 {
			take(t, table)
		}

		table.Close(t.Context())
		if used := shard.used(); used != 5 {
			t.Errorf("got %d tokens in use, want 5", used)
		}

		if _, err := table.Take(t.Context(), "k", 1); err == nil {
			t.Error("got no error from a closed table")
		}
	})
}

func TestCloseDoesNotWaitForUnreachableShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(100, time.Hour)
		table := New(shard.ask, xxh3.HashString)
		take(t, table)
		shard.lose = func() bool { return true }
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		begin := time.Now()
		table.Close(ctx)
		if took := time.Since(begin); took > time.Second {
			t.Errorf("Close took %v, want at most 1s", took)
		}
	})
}

func TestNotLeasableResultIsCached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		requests := 0
		table := New(func(context.Context, string, Request) (Grant, error) { requests++; return Grant{}, nil }, xxh3.HashString)
		defer table.Close(t.Context())

		for range 100 {
			if _, err := table.Take(t.Context(), "k", 1); !errors.Is(err, ErrNotLeasable) {
				t.Fatal(err)
			}
		}

		if requests != 1 {
			t.Errorf("asked the shard %d times, want 1", requests)
		}

		time.Sleep(notLeasableTTL + time.Second) // the policy may have changed
		if _, err := table.Take(t.Context(), "k", 1); !errors.Is(err, ErrNotLeasable) || requests != 2 {
			t.Errorf("after %v: got error %v, asked the shard %d times; want ErrNotLeasable and 2", notLeasableTTL, err, requests)
		}
	})
}

func TestTryTakeNeverBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(100, time.Hour)
		shard.requestDelay = func() time.Duration { return 10 * time.Millisecond }
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		begin := time.Now()
		if d, ok := table.TryTake("k", 1); ok {
			t.Errorf("without a lease: got %+v, want no decision", d)
		}
		if time.Since(begin) != 0 {
			t.Error("TryTake waited for the shard")
		}

		time.Sleep(20 * time.Millisecond) // the requested lease has arrived
		if d, ok := table.TryTake("k", 1); !ok || !d.Allowed {
			t.Errorf("with a lease: got %+v, %v; want allowed", d, ok)
		}
	})
}

func TestTakeRespectsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shard := newFakeShard(100, time.Hour)
		shard.lose = func() bool { return true }
		table := New(shard.ask, xxh3.HashString)
		defer table.Close(t.Context())

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()

		begin := time.Now()
		if _, err := table.Take(ctx, "k", 1); !errors.Is(err, context.DeadlineExceeded) || time.Since(begin) != 50*time.Millisecond {
			t.Errorf("got error %v after %v, want DeadlineExceeded after 50ms", err, time.Since(begin))
		}
	})
}

func TestFallbackDecidesWhileShardIsUnreachable(t *testing.T) {
	errUnreachable := errors.New("away")
	for name, tt := range map[string]struct {
		fallback Fallback
		least    int // allowed requests, of 1,000 in a second
		most     int
	}{
		"allow": {Fallback{Mode: Allow}, 1000, 1000},
		"deny":  {Fallback{Mode: Deny}, 0, 0},
		"local": {Fallback{Mode: Local, Rate: 100, Window: time.Second, Burst: 100}, 99, 101},
		// With an unknown rate, all requests are denied.
		"local, no rate": {Fallback{Mode: Local}, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				shard := newFakeShard(1, time.Hour)
				table := New(func(ctx context.Context, key string, req Request) (Grant, error) {
					g, err := shard.ask(ctx, key, req)
					g.Fallback = tt.fallback
					return g, err
				}, xxh3.HashString)

				defer table.Close(t.Context())
				take(t, table) // the table learns the fallback
				shard.set(func() { shard.fail = errUnreachable })
				time.Sleep(2 * time.Second)

				allowed := 0
				for range 1000 {
					d := take(t, table)
					if d.Allowed {
						allowed++
					} else if d.RetryAfter <= 0 {
						t.Fatalf("got %+v, want a retry time", d)
					}

					if !d.Fallback {
						t.Fatalf("got %+v, want Fallback", d)
					}
					time.Sleep(time.Millisecond)
				}

				if allowed < tt.least || allowed > tt.most {
					t.Errorf("got %d of 1,000 requests allowed, want %d to %d", allowed, tt.least, tt.most)
				}

				shard.set(func() { shard.fail, shard.limit = nil, 100 })
				time.Sleep(failureBackoff)
				if d := take(t, table); !d.Allowed || d.Fallback {
					t.Errorf("after the shard is back: got %+v, want allowed without Fallback", d)
				}
			})
		})
	}

	t.Run("never seen", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			table := New(func(context.Context, string, Request) (Grant, error) { return Grant{}, errUnreachable }, xxh3.HashString)
			defer table.Close(t.Context())
			if _, err := table.Take(t.Context(), "k", 1); !errors.Is(err, errUnreachable) {
				t.Errorf("got error %v, want %v", err, errUnreachable)
			}
		})
	})
}

func BenchmarkTake(b *testing.B) {
	shard := newFakeShard(1<<31, time.Hour)
	table := New(shard.ask, xxh3.HashString)
	defer table.Close(b.Context())

	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			if d, err := table.Take(b.Context(), "k", 1); err != nil || !d.Allowed {
				b.Errorf("%+v, %v", d, err)
				return
			}
		}
	})
}
