package sessions_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestValidateWithoutMaxStaleBypassesCache(t *testing.T) {
	f := fake.New(t, "n1")
	r := newFakeSessions(f)

	token, _ := r.login("alice", nil)
	c := fakeclient.Dial(f, 0)
	for n := range 3 {
		if v := validate(t, c, token, nil); !v.Valid || v.Session.UserID != "alice" || v.Age != 0 {
			t.Fatalf("Validate = %+v, want a valid, uncached session of alice", v)
		}
		if r.validations() != n+1 {
			t.Fatalf("%d validations reached the cluster, want %d", r.validations(), n+1)
		}
	}

	r.revoke(token)
	if v := validate(t, c, token, nil); v.Valid || v.Reason != sessions.ReasonEnded || v.Session.Ended != sessions.EndedRevoked {
		t.Errorf("after the revocation: %+v", v)
	}
}

func TestCacheEntryExpiresAfterMaxStaleWithoutStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		r.rejectStreams = true
		token, _ := r.login("alice", nil)

		c := fakeclient.Dial(f, 0)
		start := time.Now()
		for time.Since(start) <= 500*time.Millisecond {
			v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: 500 * time.Millisecond})
			if !v.Valid || v.Age != time.Since(start) {
				t.Fatalf("after %v: %+v", time.Since(start), v)
			}
			time.Sleep(time.Millisecond)
		}

		if r.validations() != 1 {
			t.Errorf("%d validations reached the cluster within MaxStale, want 1", r.validations())
		}

		validate(t, c, token, &sessions.ValidateOptions{MaxStale: 500 * time.Millisecond})
		if r.validations() != 2 {
			t.Errorf("the token was not revalidated a millisecond after MaxStale")
		}

		validate(t, c, token, &sessions.ValidateOptions{MaxStale: 10 * time.Hour})
		if validate(t, c, token, nil); r.validations() != 3 {
			t.Errorf("%d validations reached the cluster, want 3: MaxStale applies to each call", r.validations())
		}
	})
}

func TestPingsKeepCachedResultsFresh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, _ := r.login("alice", nil)

		c := fakeclient.Dial(f, 0)
		maxAge := time.Duration(0)
		for range 5500 { // 55 s, which is less than the longest interval between activity reports (one minute)
			v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: 400 * time.Millisecond})
			maxAge = max(maxAge, v.Age)
			time.Sleep(10 * time.Millisecond)
		}

		// The first validation starts before there is a stream, so pings cannot keep its result fresh.
		if n := r.validations(); n > 2 {
			t.Errorf("%d validations reached the cluster in 55 s", n)
		}
		if maxAge > 400*time.Millisecond {
			t.Errorf("a result was %v old, want at most 400ms", maxAge)
		}
	})
}

// The cluster must see several uses within the idle timeout. Otherwise the session would time out while it is in use.
func TestCacheRespectsShortIdleTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)

		token, _ := r.login("alice", func(s *pb.HeldSession) { s.IdleTimeoutMs = 1000 })
		c := fakeclient.Dial(f, 0)
		for range 100 {
			validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Minute})
			time.Sleep(10 * time.Millisecond)
		}

		if n := r.validations(); n < 4 {
			t.Errorf("%d validations reached the cluster within the idle timeout, want at least 4", n)
		}
	})
}

// warmClient returns a client that has the token in its cache, with a stream that keeps it fresh.
func warmClient(t *testing.T, f *fake.Cluster, token string, bound time.Duration) *client.Client {
	t.Helper()
	c := fakeclient.Dial(f, 0)
	validate(t, c, token, &sessions.ValidateOptions{MaxStale: bound})

	for range 2 { // pings cannot confirm the first result, because its validation started before the stream
		time.Sleep(bound + 50*time.Millisecond)
		validate(t, c, token, &sessions.ValidateOptions{MaxStale: bound})
	}
	return c
}

func TestEndEventInvalidatesCacheImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, _ := r.login("alice", nil)
		other, _ := r.login("alice", nil)
		c := warmClient(t, f, token, 300*time.Millisecond)
		validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour})
		validate(t, c, other, &sessions.ValidateOptions{MaxStale: time.Hour})

		before := r.validations()
		r.revoke(token)
		synctest.Wait() // no time passes
		if v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); v.Valid {
			t.Errorf("the revoked session is still valid: %+v", v)
		}

		if v := validate(t, c, other, &sessions.ValidateOptions{MaxStale: time.Hour}); !v.Valid || r.validations() != before+1 {
			t.Errorf("the user's other session: %+v, %d validations, want %d", v, r.validations(), before+1)
		}
	})
}

// Each fault delays or loses the event of the revocation in a different way, at a random time. In all cases the session must be
// rejected no later than MaxStale after the revocation was acknowledged.
func TestMaxStaleHoldsUnderFaults(t *testing.T) {
	faults := map[string]func(r *fakeSessions, f *fake.Cluster){
		"no fault":           func(*fakeSessions, *fake.Cluster) {},
		"the stream hangs":   func(r *fakeSessions, _ *fake.Cluster) { r.set(func() { r.streamsHang = true }) },
		"events are delayed": func(r *fakeSessions, _ *fake.Cluster) { r.set(func() { r.latency = 350 * time.Millisecond }) },
		"events are late":    func(r *fakeSessions, _ *fake.Cluster) { r.set(func() { r.latency = 1500 * time.Millisecond }) },
		"the stream is cut":  func(r *fakeSessions, _ *fake.Cluster) { r.cutStreams() },
		"the stream is cut for good": func(r *fakeSessions, _ *fake.Cluster) {
			r.set(func() { r.rejectStreams = true })
			r.cutStreams()
		},
		"another node leads, and the old one hangs": func(r *fakeSessions, f *fake.Cluster) {
			r.set(func() { r.streamsHang = true })
			f.SetLeader(1, "n2")
			f.SetLeader(2, "n2")
		},
		"another node leads": func(r *fakeSessions, f *fake.Cluster) {
			f.SetLeader(1, "n2")
			f.SetLeader(2, "n2")
			r.cutStreams()
		},
	}

	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(4) {
				synctest.Test(t, func(t *testing.T) { checkMaxStale(t, seed, fault) })
			}
		})
	}
}

// checkMaxStale revokes a session and injects fault, each at a random time, while it validates the token in a loop. It fails if
// the token is accepted more than MaxStale after the revocation.
func checkMaxStale(t *testing.T, seed uint64, fault func(*fakeSessions, *fake.Cluster)) {
	const bound = 500 * time.Millisecond
	rng := rand.New(rand.NewPCG(seed, 7))
	f := fake.New(t, "n1", "n2")
	r := newFakeSessions(f)
	token, _ := r.login("alice", nil)
	c := warmClient(t, f, token, bound)

	start := time.Now()
	after := func(d time.Duration) <-chan time.Time { return time.After(d) }
	randDuration := func(limit time.Duration) time.Duration { return time.Duration(rng.Int64N(int64(limit))) }
	revokeDelay := randDuration(800 * time.Millisecond)
	faultDelay := randDuration(800 * time.Millisecond)
	revoke := after(revokeDelay)
	injectFault := after(faultDelay)
	var revoked time.Time
	lastValidAt := start
	for end := after(2500 * time.Millisecond); ; {
		select {
		case <-revoke:
			r.revoke(token)
			revoked = time.Now()
		case <-injectFault:
			fault(r, f)
		case <-end:
			if revoked.IsZero() || lastValidAt.Before(start.Add(revokeDelay-bound)) {
				t.Fatalf("seed %d: the test is vacuous: the last successful validation was after %v", seed, lastValidAt.Sub(start))
			}
			return
		case <-time.After(randDuration(5 * time.Millisecond)):
			requestedAt := time.Now()
			v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: bound})
			if v.Age > bound {
				t.Fatalf("seed %d: a result is %v old", seed, v.Age)
			}
			if !v.Valid {
				continue
			}

			if lastValidAt = requestedAt; !revoked.IsZero() && requestedAt.Sub(revoked) > bound {
				t.Fatalf("seed %d: valid %v after the revocation; revoked after %v, fault after %v",
					seed, requestedAt.Sub(revoked), revokeDelay, faultDelay)
			}
		}
	}
}

// The session is revoked after its validation. The event of the revocation arrives before the result of the validation.
func TestCacheDropsResultReceivedAfterEndEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		warm, _ := r.login("alice", nil)
		token, _ := r.login("alice", nil)
		c := warmClient(t, f, warm, 300*time.Millisecond)
		hold := make(chan struct{})
		r.set(func() { r.hold = hold })

		responded := make(chan sessions.Validation)
		go func() { responded <- validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}) }()
		synctest.Wait()
		r.set(func() { r.hold = nil })
		r.revoke(token)
		synctest.Wait()

		close(hold)
		if v := <-responded; !v.Valid {
			t.Errorf("the session was valid during the call, but got %+v", v)
		}

		if v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); v.Valid {
			t.Errorf("the revoked session is valid, with a result that is %v old", v.Age)
		}
	})
}

func TestLocalWritesInvalidateCacheWithoutEvents(t *testing.T) {
	ends := map[string]func(c *client.Client, token, id string) error{
		"logout": func(c *client.Client, token, _ string) error {
			_, err := c.Sessions().Logout(t.Context(), token, nil)
			return err
		},
		"revoke": func(c *client.Client, _, id string) error {
			_, err := c.Sessions().Revoke(t.Context(), id)
			return err
		},
		"revoke user": func(c *client.Client, _, _ string) error {
			_, err := c.Sessions().RevokeUser(t.Context(), "alice", nil)
			return err
		},
		"rotate": func(c *client.Client, token, _ string) error {
			_, err := c.Sessions().Rotate(t.Context(), token, nil)
			return err
		},
	}

	for name, end := range ends {
		t.Run(name, func(t *testing.T) {
			f := fake.New(t, "n1")
			r := newFakeSessions(f)
			r.rejectStreams = true
			token, id := r.login("alice", nil)
			c := fakeclient.Dial(f, 0)

			validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour})
			if validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); r.validations() != 1 {
				t.Fatalf("%d validations reached the cluster, want 1", r.validations())
			}

			if err := end(c, token, id); err != nil {
				t.Fatal(err)
			}
			if validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); r.validations() != 2 {
				t.Error("the result came from the cache")
			}
		})
	}
}

func TestCachedSessionsAreValidatedBeforeTheyBecomeIdle(t *testing.T) {
	for _, tc := range []struct{ idle, every time.Duration }{
		{time.Hour, time.Minute}, {8 * time.Minute, 30 * time.Second}, {4 * time.Second, time.Second},
	} {
		t.Run(tc.idle.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1")
				r := newFakeSessions(f)

				token, _ := r.login("alice", func(s *pb.HeldSession) { s.IdleTimeoutMs = tc.idle.Milliseconds() })
				c := fakeclient.Dial(f, 0)
				for n := 1; n <= 3; n++ {
					validate(t, c, token, &sessions.ValidateOptions{MaxStale: 10 * time.Hour})
					time.Sleep(tc.every - time.Millisecond)
					validate(t, c, token, &sessions.ValidateOptions{MaxStale: 10 * time.Hour})
					if r.validations() != n {
						t.Fatalf("%d validations, want %d", r.validations(), n)
					}

					time.Sleep(time.Millisecond)
					r.set(func() { r.recordUse(token) })
				}
			})
		})
	}
}

// recordUse records a use of a session. Called with mu held.
func (r *fakeSessions) recordUse(token string) {
	r.responses[token].Session.LastSeenAtMs = time.Now().UnixMilli()
}

func TestCachedResultsExpireWithSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, _ := r.login("alice", func(s *pb.HeldSession) {
			s.ExpiresAtMs = time.Now().Add(90 * time.Second).UnixMilli()
		})

		c := fakeclient.Dial(f, 0)
		validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour})
		time.Sleep(88 * time.Second)
		if validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); r.validations() != 1 {
			t.Fatalf("%d validations before the session expired, want 1", r.validations())
		}

		time.Sleep(2 * time.Second)
		if validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); r.validations() != 2 {
			t.Error("the token was not revalidated after the session expired")
		}
	})
}

func TestCachedValidationDoesNotAllocate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		token, _ := newFakeSessions(f).login("alice", nil)
		c := fakeclient.Dial(f, 0)
		validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour})
		synctest.Wait() // until the event stream is idle, because its allocations would be counted too

		ctx := t.Context()
		allocs := testing.AllocsPerRun(100, func() {
			if v, err := c.Sessions().Validate(ctx, token, &sessions.ValidateOptions{MaxStale: time.Hour}); err != nil || !v.Valid {
				t.Error("the token is not valid")
			}
		})
		if allocs != 0 {
			t.Errorf("got %v allocations per validation, want none", allocs)
		}
	})
}

func TestCachedResultsAreOnlyUsedForSameOptions(t *testing.T) {
	type options = sessions.ValidateOptions
	phone := func(extra any) options {
		return options{Device: map[string]any{"id": "phone", "screen": 6, "n": extra}}
	}

	for name, tc := range map[string]struct {
		first, second   options
		wantValidations int
	}{
		"the same address":      {options{IP: "10.0.0.1"}, options{IP: "10.0.0.1"}, 1},
		"another address":       {options{IP: "10.0.0.1"}, options{IP: "10.0.0.2"}, 2},
		"no address":            {options{IP: "10.0.0.1"}, options{}, 2},
		"the same device":       {phone("x"), phone("x"), 1},
		"the same, nested":      {phone([]any{"x"}), phone([]any{"x"}), 1},
		"another device":        {phone("x"), phone("y"), 2},
		"another, nested":       {phone([]any{"x"}), phone([]any{"y"}), 2},
		"attributes are needed": {options{WithoutAttributes: true}, options{}, 2},
		"attributes not needed": {options{}, options{WithoutAttributes: true}, 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := fake.New(t, "n1")
			r := newFakeSessions(f)
			token, _ := r.login("alice", nil)
			c := fakeclient.Dial(f, 0)
			tc.first.MaxStale = time.Hour
			validate(t, c, token, &tc.first)

			tc.second.MaxStale = time.Hour
			validate(t, c, token, &tc.second)
			if r.validations() != tc.wantValidations {
				t.Errorf("%d validations, want %d", r.validations(), tc.wantValidations)
			}
		})
	}
}

func TestEventStreamsAreOnlyOpenWhileMaxStaleIsUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, _ := r.login("alice", nil)
		c := fakeclient.Dial(f, 0)

		open := func() int {
			synctest.Wait()
			r.mu.Lock()
			defer r.mu.Unlock()
			return len(r.streams)
		}
		if validate(t, c, token, nil); open() != 0 {
			t.Error("a stream is open although MaxStale was never used")
		}

		for range 50 {
			validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Second})
			time.Sleep(10 * time.Second)
		}

		if open() != 1 || r.streamsOpened != 1 {
			t.Errorf("%d of %d streams are open, want one of one", open(), r.streamsOpened)
		}

		time.Sleep(2 * time.Minute)
		if open() != 0 {
			t.Error("the stream is still open two minutes after the last use")
		}

		if validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Second}); open() != 1 {
			t.Error("no stream was opened when MaxStale was used again")
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
		if open() != 0 {
			t.Error("a stream is open after Close")
		}
	})
}

func TestMalformedTokensAreRejectedLocally(t *testing.T) {
	f := fake.New(t, "n1")
	r := newFakeSessions(f)

	token, _ := r.login("alice", nil)
	c := fakeclient.Dial(f, 0)
	for text, want := range map[string]sessions.Reason{
		"": sessions.ReasonMalformed, "hfs_": sessions.ReasonMalformed, token[:len(token)-1]: sessions.ReasonMalformed,
		"hfr_" + token[4:]:       sessions.ReasonMalformed,
		fmt.Sprintf("%0200d", 1): sessions.ReasonMalformed,
	} {
		for _, opts := range []*sessions.ValidateOptions{nil, {MaxStale: time.Hour}} {
			if v := validate(t, c, text, opts); v.Valid || v.Reason != want {
				t.Errorf("%q: %+v, want %s", text, v, want)
			}
		}
	}

	if len(f.ReceivedFrames()) != 0 {
		t.Errorf("got frames, want none:\n%s", f.Describe())
	}
}

func TestCachedValidationsDoNotAllocate(t *testing.T) {
	f := fake.New(t, "n1")
	token, _ := newFakeSessions(f).login("alice", nil)
	c := fakeclient.Dial(f, 0)
	ctx := context.Background()
	validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour})

	n := testing.AllocsPerRun(100, func() {
		v, err := c.Sessions().Validate(ctx, token, &sessions.ValidateOptions{MaxStale: time.Hour, IP: ""})
		if err != nil || !v.Valid {
			t.Fatalf("%+v, %v", v, err)
		}
	})
	if n != 0 {
		t.Errorf("cached Validate made %v allocations, want 0", n)
	}
}

// BenchmarkValidateFromMemory measures validations that the cache serves.
func BenchmarkValidateFromMemory(b *testing.B) {
	const users = 10_000
	f := fake.New(b, "n1")
	r := newFakeSessions(f)

	tokens := make([]string, users)
	c := fakeclient.Dial(f, 0)
	for i := range tokens {
		tokens[i], _ = r.login("alice", nil)
		if _, err := c.Sessions().Validate(b.Context(), tokens[i], &sessions.ValidateOptions{MaxStale: time.Hour}); err != nil {
			b.Fatal(err)
		}
	}

	b.ReportAllocs()
	b.ResetTimer()

	b.RunParallel(func(p *testing.PB) {
		ctx := context.Background()
		for i := 0; p.Next(); i++ {
			v, err := c.Sessions().Validate(ctx, tokens[i%users], &sessions.ValidateOptions{MaxStale: time.Hour})
			if err != nil || !v.Valid {
				b.Fatal(v, err)
			}
		}
	})

	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "validations/s")
}
