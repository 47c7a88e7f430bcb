package servetest_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// handler returns the response to a request as text.
type handler = func(context.Context) (string, error)

// once sends a request with an idempotency key, and returns the response or the reason of the error.
func (w *fixture) once(ctx context.Context, key, request string, handle handler, headers ...string) string {
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(append(headers, options.HeaderKey, key)...))
	resp, err := serve.Once(ctx, w.Conn.Table, wrapperspb.String(request), func(ctx context.Context) (*wrapperspb.StringValue, error) {
		text, err := handle(ctx)
		return wrapperspb.String(text), err
	})
	if err != nil {
		return serve.KindOf(err).Reason
	}
	return resp.Value
}

func respond(text string) handler { return func(context.Context) (string, error) { return text, nil } }

func reject(kind serve.Kind) handler {
	return func(context.Context) (string, error) { return "", serve.Errorf(kind, "rejected") }
}

func wantResponse(t *testing.T, what, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %.80q, want %.80q", what, got, want)
	}
}

func TestRetryGetsTheStoredResult(t *testing.T) {
	large := strings.Repeat("x", 1<<20)
	for name, tt := range map[string]struct {
		first              handler
		wantFirst, wantTry string
	}{
		"a response":           {respond("first"), "first", "first"},
		"a rejection":          {reject(serve.NotFound), "NOT_FOUND", "NOT_FOUND"},
		"a temporary error":    {reject(serve.Exhausted), "EXHAUSTED", "second"},
		"a denial":             {reject(serve.PermissionDenied), "PERMISSION_DENIED", "second"},
		"a large response":     {respond(large[:200<<10]), large[:200<<10], large[:200<<10]},
		"an oversize response": {respond(large), large, "CONFLICT"},
	} {
		withFixture(t, func(t *testing.T, w *fixture) {
			ctx := servetest.Context(t)
			wantResponse(t, name, w.once(ctx, "k", "request", tt.first), tt.wantFirst)

			w.SplitAll()
			wantResponse(t, "the retry of "+name, w.once(ctx, "k", "request", respond("second")), tt.wantTry)
			wantResponse(t, "another retry of "+name, w.once(ctx, "k", "request", respond("third")), tt.wantTry)
		})
	}
}

func TestKeyIsUsedUpUnlessItsRequestWasInvalid(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		ctx := servetest.Context(t)
		wantResponse(t, "the invalid request", w.once(ctx, "k", "invalid", reject(serve.Invalid)), "INVALID")
		wantResponse(t, "the corrected request", w.once(ctx, "k", "corrected", respond("done")), "done")

		wantResponse(t, "its retry", w.once(ctx, "k", "corrected", respond("again")), "done")
		wantResponse(t, "a delayed attempt at the invalid one", w.once(ctx, "k", "invalid", respond("late")), "INVALID")
		wantResponse(t, "a different request", w.once(ctx, "k", "different", respond("other")), "CONFLICT")
	})
}

func TestCorrectedRequestOutlivesTheTTLOfTheInvalidOne(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		ctx := servetest.Context(t)
		w.once(ctx, "k", "invalid", reject(serve.Invalid), options.HeaderTTL, "60")
		w.once(ctx, "k", "still invalid", reject(serve.Invalid), options.HeaderTTL, "60")
		w.once(ctx, "k", "corrected", respond("done"))

		time.Sleep(23 * time.Hour)
		wantResponse(t, "the retry", w.once(ctx, "k", "corrected", respond("again")), "done")
	})
}

func TestKeysOfDifferentClientsDoNotCollide(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		for i, p := range []*access.Principal{
			{Name: "key:a"}, {Name: "key:b"},
			{Name: "ticket:inbox", Public: true, Details: []string{"ann"}}, {Name: "ticket:inbox", Public: true, Details: []string{"bob"}},
		} {
			own := fmt.Sprint("response ", i)
			wantResponse(t, p.Name, w.once(access.With(t.Context(), p), "k", "request", respond(own)), own)
		}
	})
}

func TestResponseIsNotReplayedToAKeyOfTheSameNameWithOtherGrants(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		as := func(grant string) context.Context {
			return access.With(t.Context(), servetest.Principal(t, "app", grant))
		}
		w.once(as("write:files:a"), "k", "request", respond("private"))
		wantResponse(t, "the new key", w.once(as("write:files:b"), "k", "request", respond("again")), "CONFLICT")
	})
}

func TestKeyIsRememberedForItsTTL(t *testing.T) {
	writer := servetest.Principal(t, "writer", "write")
	for name, tt := range map[string]struct {
		principal *access.Principal
		header    string
		ttl       time.Duration
	}{
		"by default":             {writer, "", 24 * time.Hour},
		"as requested":           {writer, "60", time.Minute},
		"for a read-only client": {servetest.Principal(t, "reader", "read"), "", serve.ShortKeyTTL},
		"for a public client":    {&access.Principal{Name: "ticket:x", Grants: writer.Grants, Public: true}, "", serve.ShortKeyTTL},
	} {
		withFixture(t, func(t *testing.T, w *fixture) {
			send := func(text string) string {
				return w.once(access.With(t.Context(), tt.principal), "k", "request", respond(text), options.HeaderTTL, tt.header)
			}
			send("first")

			time.Sleep(tt.ttl)
			wantResponse(t, name+", at the end of the TTL", send("second"), "first")

			time.Sleep(tt.ttl + time.Minute)
			wantResponse(t, name+", later", send("third"), "third")
		})
	}
}

func TestInvalidTTLIsRejected(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		for _, ttl := range []string{"0", "-1", "86401", "1h", "1.5", "99999999999999999999"} {
			wantResponse(t, "the TTL "+ttl, w.once(servetest.Context(t), "k", "request", respond("done"), options.HeaderTTL, ttl), "INVALID")
		}
	})
}

func TestStoredResponseIsEncrypted(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		var stored [][]byte
		ctx := servetest.Intercept(servetest.Context(t), func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
			if f.Calls[0].IsEcho() {
				stored = append(stored, f.Calls[0].Body)
			}
			return propose()
		})

		w.once(ctx, "k", "request", func(context.Context) (string, error) { return "", serve.Errorf(serve.NotFound, "no ann@example.com") })
		if len(stored) != 1 || bytes.Contains(stored[0], []byte("ann@example.com")) {
			t.Errorf("stored %q, want one response without the address", stored)
		}
	})
}

func TestDelayedAttemptIsFencedOffInAShardThatTheRetryNeverUsed(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		resume := make(chan struct{})
		delayed := make(chan string)
		go func() {
			delayed <- w.once(servetest.Context(t), "k", "request", func(ctx context.Context) (string, error) {
				<-resume
				return "first", w.add(ctx, 1, []byte{top})
			})
		}()
		synctest.Wait()

		wantResponse(t, "the retry", w.once(servetest.Context(t), "k", "request", respond("nothing to do")), "nothing to do")
		w.Split(1)

		close(resume)
		wantResponse(t, "the delayed attempt", <-delayed, "nothing to do")
		w.expect(counts{})
	})
}

func TestRejectionAfterAnInterruptedAttemptIsNotTrusted(t *testing.T) {
	withFixture(t, func(t *testing.T, w *fixture) {
		ctx := servetest.Context(t)
		w.once(ctx, "k", "delete", reject(serve.OutcomeUnknown))

		// The first attempt may have deleted what the retry does not find.
		wantResponse(t, "the retry", w.once(ctx, "k", "delete", reject(serve.NotFound)), "OUTCOME_UNKNOWN")
	})
}

// Attempts race with each other, while their frames are delayed, lost or lose their outcome, and shards split.
func TestRacingAttemptsAgreeOnOneResult(t *testing.T) {
	var takeovers atomic.Int64
	for seed := range uint64(200) {
		withFixture(t, func(t *testing.T, w *fixture) {
			var hasReturned atomic.Bool
			var runs atomic.Int64
			handle := func(ctx context.Context) (string, error) {
				run := runs.Add(1)

				// One command is deduplicated. The other may be repeated, but not once a client has a result.
				out, err := serve.StepCaller(ctx, w, "add").Propose(ctx, 1, serve.CallID{Number: 1}, call(opAdd, top))
				if err == nil {
					err = out.Err()
				}
				if err != nil {
					return "", err
				}
				return fmt.Sprint("run ", run), w.add(ctx, 1, []byte{low})
			}

			var results sync.Map
			var attempts sync.WaitGroup
			for i := range uint64(4) {
				attempts.Go(func() {
					ctx := servetest.Intercept(servetest.Context(t), flakyNetwork(t, rand.New(rand.NewPCG(seed, i)), &hasReturned))
					if got := w.once(ctx, "k", "request", handle); strings.HasPrefix(got, "run") {
						hasReturned.Store(true)
						results.Store(got, true)
					}
				})
			}

			time.Sleep(time.Duration(seed) * 20 * time.Millisecond)
			w.SplitAll()
			attempts.Wait()

			final := w.once(servetest.Context(t), "k", "request", handle)
			for got := range results.Range {
				wantResponse(t, fmt.Sprint("seed ", seed), got.(string), final)
			}

			got, _, err := w.Query(t.Context(), 1, []fsm.Call{call(opGet, top)})
			if err != nil || !strings.HasPrefix(final, "run") || got[0].Body[0] != 1 {
				t.Errorf("seed %d: got the response %q and the counter %v, %v; want a response and 1", seed, final, got, err)
			}
			takeovers.Add(runs.Load() - 1)
		})
	}

	if takeovers.Load() < 40 {
		t.Errorf("only %d handlers ran again, so the test checks too little", takeovers.Load())
	}
}

// flakyNetwork delays and drops frames at random. It fails the test if a data type's command is executed once hasReturned is set.
func flakyNetwork(t *testing.T, random *rand.Rand, hasReturned *atomic.Bool) servetest.Interceptor {
	var mu sync.Mutex
	return func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
		mu.Lock()
		delay := time.Duration(random.ExpFloat64() * float64(300*time.Millisecond))
		fault := random.IntN(40)
		mu.Unlock()

		time.Sleep(delay)
		if fault == 0 {
			return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
		}

		isLate := hasReturned.Load()
		out, err := propose()
		if isLate && f.Calls[0].Type != 0 && out.Code == fsm.OK && !out.Replayed && out.Results[0].Code == fsm.OK {
			t.Error("a command was executed after a client had got the result")
		}

		if fault == 1 {
			return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
		}
		return out, err
	}
}

// The number of records is proportional to the request rate, so the test scales the rates and the limit down by the same factor. All
// requests come from one client and write to one shard, which is the worst case for the client's fair share.
func TestTwoShardsSustainKeyedRequestsIndefinitely(t *testing.T) {
	const (
		scale     = 20_000
		shortRate = 2000 // requests per second with short-lived keys
		longRate  = 100  // requests per second with keys that last a day
		interval  = time.Second * scale / shortRate
		fairShare = (fsm.MaxOneShots - fsm.MaxOneShots/16) / 2 / scale
	)

	synctest.Test(t, func(t *testing.T) {
		w := &fixture{t: t, Cluster: servetest.WithShards(t, 2, nil, serve.Type{Area: access.Limits, State: counters()})}
		defer w.Close()

		ctx := access.With(t.Context(), servetest.Principal(t, "app", "write"))
		add := func(ctx context.Context) (string, error) {
			_, err := serve.CallerOf(ctx, w).Propose(ctx, 1, serve.CallID{Number: 1}, call(opAdd, low))
			return "done", err
		}

		var peaks [3]uint64
		for day := range peaks {
			for i := range int(24 * time.Hour / interval) {
				wantResponse(t, "a short-lived key", w.once(ctx, fmt.Sprint("short", day, i), "add", add, options.HeaderTTL, "300"), "done")
				if i%(shortRate/longRate) == 0 {
					wantResponse(t, "a day-long key", w.once(ctx, fmt.Sprint("long", day, i), "add", add), "done")
				}

				peaks[day] = max(peaks[day], w.Shard(1).Machine.Applied().OneShots)
				time.Sleep(interval)
			}
		}

		t.Logf("the busier shard's peak on each day: %d records; fair share: %d", peaks, fairShare)
		if peaks[2] >= fairShare || peaks[2] > peaks[1]*21/20 {
			t.Errorf("the number of records peaked at %d on consecutive days, want a plateau below %d", peaks, fairShare)
		}
	})
}
