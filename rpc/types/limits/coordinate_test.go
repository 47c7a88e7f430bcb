package limits

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// fakeShards is a Node that leads all shards. The shards are state machines without Raft.
type fakeShards struct {
	serve.Node
	t  *testing.T
	mu sync.Mutex
	// now is the time of all groups.
	now      fsm.Time
	machines map[uint32]*fsm.Machine
	stores   map[uint32]*fsmtest.MemoryStore
	calls    int
	// fault returns what happens to the n-th call, counted from 0.
	fault func(n int, group uint32) fault
}

// fault is the way in which a call fails.
type fault int

const (
	noFault      fault = iota
	rejected           // not executed; the caller gets ErrOverloaded
	lost               // not executed; the caller gets ErrOutcomeUnknown
	responseLost       // executed; the caller gets ErrOutcomeUnknown
)

func newFakeShards(t *testing.T, ids ...uint32) *fakeShards {
	g := &fakeShards{
		t: t, now: 1_700_000_000_000, machines: make(map[uint32]*fsm.Machine), stores: make(map[uint32]*fsmtest.MemoryStore),
		fault: func(int, uint32) fault { return noFault },
	}

	for _, id := range ids {
		reg, err := fsm.New(limits.Type())
		if err != nil {
			t.Fatal(err)
		}

		g.stores[id] = fsmtest.NewMemoryStore()
		if g.machines[id], err = fsm.Open(reg, g.stores[id]); err != nil {
			t.Fatal(err)
		}
	}

	return g
}

func (g *fakeShards) Topology() *catalog.Topology {
	t := &catalog.Topology{}
	for id := range g.machines {
		t.Shards = append(t.Shards, catalog.Shard{ID: id, First: uint16(id), Last: uint16(id)})
	}

	slices.SortFunc(t.Shards, func(a, b catalog.Shard) int { return int(a.ID) - int(b.ID) })
	t.Shards[0].First = 0
	t.Shards[len(t.Shards)-1].Last = 1<<16 - 1
	return t
}

func (*fakeShards) CatchUp(context.Context, uint32) error { return nil }

func (g *fakeShards) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	return g.Propose(ctx, group, &fsm.Frame{Calls: calls})
}

func (g *fakeShards) Propose(_ context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	injected := g.fault(g.calls, group)
	g.calls++

	switch injected {
	case rejected:
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", group, fsm.ErrOverloaded)
	case lost:
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", group, fsm.ErrOutcomeUnknown)
	}

	m := g.machines[group]
	e := fsm.Entry{Time: g.now, Level: fsm.Level, Frames: []fsm.Frame{*f}}
	out, err := m.Apply([]fsm.LogEntry{{Index: m.Applied().Index + 1, Term: 1, Data: e.Append(nil)}})
	if err != nil {
		g.t.Errorf("group %d failed: %v", group, err)
		return fsm.FrameOutcome{}, fsm.ErrClosed
	}

	if injected == responseLost {
		return fsm.FrameOutcome{}, fmt.Errorf("shard %d: %w", group, fsm.ErrOutcomeUnknown)
	}
	return out[0].Frames[0], nil
}

// limitIn returns a limit of 10 tokens in the longest possible window. Its key and its hash slot are both derived from the Raft
// group's id.
func limitIn(group uint32) limits.Limit {
	return limits.Limit{Key: limits.Key{byte(group)}, Policy: group, Home: limits.Home{Slot: uint16(group), Known: true}, Params: limits.Params{
		Algorithm: limits.FixedWindow, Rate: 10, Window: limits.MaxWindow,
	}}
}

// concurrencyLimitIn returns limitIn(group) as a concurrency limit.
func concurrencyLimitIn(group uint32) limits.Limit {
	l := limitIn(group)
	l.Algorithm = limits.Concurrency
	return l
}

// used returns the number of tokens of a limit that are in use.
func (g *fakeShards) used(group uint32, l limits.Limit) uint32 {
	g.t.Helper()
	if err := g.machines[group].Flush(); err != nil {
		g.t.Fatal(err)
	}

	reg, err := fsm.New(limits.Type())
	if err != nil {
		g.t.Fatal(err)
	}

	req := limits.TakeRequest{Limits: []limits.Limit{l}}
	results, _, err := reg.Query(g.stores[group].View(), []fsm.Call{{Type: limits.TypeID, Op: limits.OpPeek, Body: req.Append(nil)}})
	if err != nil {
		g.t.Fatal(err)
	}

	r, err := limits.DecodeTakeResult(results[0].Body)
	if err != nil {
		g.t.Fatal(err)
	}
	return r.Limits[0].Used
}

// planOf returns a plan that takes weight tokens from each limit. Each limit is placed in the group whose id equals its policy number.
func planOf(weight uint32, all ...limits.Limit) *plan {
	p := &plan{weight: weight}
	for i, l := range all {
		p.matches = append(p.matches, policy.Match{Limit: l})
		p.parts = append(p.parts, part{group: l.Policy, weight: weight, limits: []limits.Limit{l}, matchIndexes: []int{i}})
	}
	return p
}

// frameCaller returns the Caller for an operation of an SDK's frame.
func (g *fakeShards) frameCaller(seq uint64) serve.Caller {
	return serve.FrameCaller(g, serve.RequestIdentity{Frame: &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: seq, DeadlineMs: int64(g.now) + 10_000}})
}

const (
	weight             = 3 // tokens per request
	maxCallsPerAttempt = 6 // maximum number of calls in one attempt: two steps and a refund, in two groups
)

// The test injects every combination of two faults, and retries the request until it succeeds.
func TestRetriedRequestTakesExactlyOnceDespiteFaults(t *testing.T) {
	for _, ttl := range []time.Duration{0, time.Minute} {
		for _, slots := range []bool{false, true} {
			for first := range maxCallsPerAttempt {
				for second := range maxCallsPerAttempt {
					for _, firstFault := range []fault{rejected, lost, responseLost} {
						for _, secondFault := range []fault{noFault, rejected, lost, responseLost} {
							runWithRetries(t, ttl, slots, map[int]fault{first: firstFault, second: secondFault})
						}
					}
				}
			}
		}
	}
}

// runWithRetries retries a two-shard request under the given faults, indexed by call number, and checks that it takes its
// tokens exactly once. A ttl above 0 makes the request a reservation.
func runWithRetries(t *testing.T, ttl time.Duration, slots bool, faults map[int]fault) {
	t.Helper()
	g := newFakeShards(t, 1, 2)
	all := []limits.Limit{limitIn(1), limitIn(2)}
	if slots {
		all[1] = concurrencyLimitIn(2)
	}

	g.fault = func(n int, _ uint32) fault { return faults[n] }
	desc := fmt.Sprintf("ttl %v, slots %v, faults %v", ttl, slots, faults)
	inUse := func() [2]uint32 { return [2]uint32{g.used(1, all[0]), g.used(2, all[1])} }
	for try := 1; ; try++ {
		d, err := coordinate(t.Context(), planOf(weight, all...), ttl, g.frameCaller(1))
		if err != nil {
			if try > 3 {
				t.Fatalf("%s: got error %v after %d tries", desc, err, try)
			}
			continue
		}

		if !d.allowed || inUse() != [2]uint32{weight, weight} {
			t.Fatalf("%s: got allowed %v after %d tries and %v tokens in use, want %d in each group", desc, d.allowed, try, inUse(), weight)
		}
		if ttl == 0 {
			break
		}

		// The reservation must exist in all groups.
		g.fault = func(int, uint32) fault { return noFault }
		for i := range d.holds {
			if _, err := g.settleHold(&d.holds[i], 0); err != nil {
				t.Fatalf("%s: settle after %d tries: %v", desc, try, err)
			}
		}

		if inUse() != [2]uint32{} {
			t.Fatalf("%s: got %v tokens in use after the refund, want none", desc, inUse())
		}
		return
	}

	// A late retry must not undo anything, even if one of its calls is lost.
	for n := range maxCallsPerAttempt {
		begin := g.calls
		g.fault = func(i int, _ uint32) fault { return map[bool]fault{true: lost}[i == begin+n] }
		_, _ = coordinate(t.Context(), planOf(weight, all...), ttl, g.frameCaller(1))
		if inUse() != [2]uint32{weight, weight} {
			t.Fatalf("%s: got %v tokens in use after a retry whose call %d was lost, want %d in each group", desc, inUse(), n, weight)
		}
	}
}

func TestRetriedDeniedRequestTakesNothingDespiteFaults(t *testing.T) {
	for first := range maxCallsPerAttempt {
		for second := range maxCallsPerAttempt {
			for _, firstFault := range []fault{rejected, lost, responseLost} {
				for _, secondFault := range []fault{noFault, rejected, lost, responseLost} {
					g := newFakeShards(t, 1, 2)
					faults := map[int]fault{first: firstFault, second: secondFault}
					g.fault = func(n int, _ uint32) fault { return faults[n] }
					small := limitIn(2)
					small.Rate = weight - 1

					for try := 1; ; try++ {
						d, err := coordinate(t.Context(), planOf(weight, limitIn(1), small), 0, g.frameCaller(1))
						if err != nil && try < 4 {
							continue
						}
						if err != nil || d.allowed {
							t.Fatalf("faults %v: got %+v, error %v; want denied", faults, d, err)
						}
						break
					}

					g.fault = func(int, uint32) fault { return noFault }
					g.now += fsm.Time(reserveTTL.Milliseconds()) // reservations that could not be refunded expire

					for id, l := range map[uint32]limits.Limit{1: limitIn(1), 2: small} {
						if _, err := g.Do(t.Context(), id, []fsm.Call{{Type: limits.TypeID, Op: limits.OpTake, Body: (&limits.TakeRequest{Limits: []limits.Limit{l}}).Append(nil)}}); err != nil {
							t.Fatal(err)
						}
						if used := g.used(id, l); used != 0 {
							t.Fatalf("faults %v: got %d tokens in use in group %d, want 0", faults, used, id)
						}
					}
				}
			}
		}
	}
}

// settleHold charges actual tokens for a hold and refunds the rest.
func (g *fakeShards) settleHold(h *hold, actual uint32) ([]byte, error) {
	out, err := g.Do(context.Background(), h.group, []fsm.Call{h.settle(limits.Charge, actual)})
	if err != nil {
		return nil, err
	}
	return serve.SingleResult(out)
}

// A retryable error tells the client that no tokens were taken. That must be true once leftover reservations have expired.
func TestFailedRequestWithoutEffectIsRetryable(t *testing.T) {
	for _, injected := range []fault{rejected, lost, responseLost} {
		g := newFakeShards(t, 1, 2)
		g.fault = func(_ int, group uint32) fault {
			if group == 2 {
				return injected
			}
			return noFault
		}

		_, err := coordinate(t.Context(), planOf(weight, limitIn(1), limitIn(2)), 0, g.frameCaller(1))
		if k := serve.KindOf(err); err == nil || !k.Retryable || k == serve.OutcomeUnknown {
			t.Errorf("fault %d: got error %v of kind %v, want a retryable one", injected, err, serve.KindOf(err))
		}

		if used := g.used(1, limitIn(1)); used != 0 {
			t.Errorf("fault %d: got %d tokens in use in the healthy group, want 0", injected, used)
		}

		g.now += fsm.Time(2 * reserveTTL.Milliseconds())
		g.fault = func(int, uint32) fault { return noFault }
		if _, err := g.Do(t.Context(), 2, []fsm.Call{{Type: limits.TypeID, Op: limits.OpTake, Body: (&limits.TakeRequest{Limits: []limits.Limit{limitIn(2)}}).Append(nil)}}); err != nil {
			t.Fatal(err)
		}

		if used := g.used(2, limitIn(2)); used != 0 {
			t.Errorf("fault %d: got %d tokens in use after the reservation has expired, want 0", injected, used)
		}
	}
}

// A delayed reserve command may be applied after the refund has found nothing. The internal reservation of a check then
// expires soon, but a client's reservation lasts for its ttl, and a concurrency slot for its window. In these two cases
// the error must not say that nothing was taken.
func TestLostReserveCommandReturnsOutcomeUnknown(t *testing.T) {
	for name, tt := range map[string]struct {
		ttl     time.Duration
		limit   limits.Limit
		unknown bool
	}{
		"a check":          {0, limitIn(2), false},
		"a reservation":    {time.Hour, limitIn(2), true},
		"a check of slots": {0, concurrencyLimitIn(2), true},
	} {
		g := newFakeShards(t, 1, 2)
		g.fault = func(n int, group uint32) fault { return map[bool]fault{true: lost}[n < 2 && group == 2] }

		for _, c := range []serve.Caller{serve.NonIdempotentCaller(g), g.frameCaller(1)} {
			g.calls = 0
			_, err := coordinate(t.Context(), planOf(weight, limitIn(1), tt.limit), tt.ttl, c)
			if k := serve.KindOf(err); (k == serve.OutcomeUnknown) != tt.unknown || (k != serve.OutcomeUnknown && k != serve.Unavailable) {
				t.Errorf("%s, idempotent %v: got error %v of kind %v, want outcome unknown %v", name, c.Idempotent, err, k, tt.unknown)
			}
		}
	}
}

// Two attempts run concurrently when an SDK resends a frame to a new leader while the old leader is still executing it.
func TestConcurrentAttemptsOfOneRequestTakeOnce(t *testing.T) {
	for range 50 {
		g := newFakeShards(t, 1, 2)
		var wg sync.WaitGroup
		allowed := make([]bool, 2)
		for i := range allowed {
			wg.Go(func() {
				d, err := coordinate(t.Context(), planOf(weight, limitIn(1), limitIn(2)), 0, g.frameCaller(1))
				if err != nil {
					t.Error(err)
				}
				allowed[i] = d.allowed
			})
		}
		wg.Wait()

		if a, b := g.used(1, limitIn(1)), g.used(2, limitIn(2)); a != weight || b != weight || slices.Contains(allowed, false) {
			t.Fatalf("got allowed %v, and %d and %d tokens in use; want allowed by both nodes and %d in use", allowed, a, b, weight)
		}
	}
}

func shadow(l limits.Limit) limits.Limit {
	l.Shadow = true
	return l
}

func TestCanceledRequestLeavesNoReservations(t *testing.T) {
	for _, secondLimit := range []uint32{10, 1} { // the second limit allows the request, or denies it
		g := newFakeShards(t, 1, 2)
		all := []limits.Limit{limitIn(1), limitIn(2)}
		all[1].Rate = secondLimit
		ctx, cancel := context.WithCancel(t.Context())
		c := g.frameCaller(1)

		propose := c.Propose
		numCalls := atomic.Int32{}
		c.Propose = func(ctx context.Context, group uint32, s serve.CallID, call fsm.Call) (fsm.FrameOutcome, error) {
			if err := ctx.Err(); err != nil {
				return fsm.FrameOutcome{}, err
			}

			out, err := propose(ctx, group, s, call)
			if numCalls.Add(1) == int32(len(all)) {
				cancel()
			}
			return out, err
		}

		d, err := coordinate(ctx, planOf(weight, all...), 0, c)
		if err != nil || d.allowed != (secondLimit >= weight) {
			t.Fatalf("a limit of %d: got allowed %v, error %v", secondLimit, d.allowed, err)
		}

		want := uint32(0)
		if d.allowed {
			want = weight
		}

		if got := g.used(1, all[0]); got != want {
			t.Errorf("a limit of %d: got %d tokens of the first limit in use, want %d", secondLimit, got, want)
		}
	}
}

func TestShadowLimitInOtherGroupNeverDenies(t *testing.T) {
	for name, ttl := range map[string]time.Duration{"check": 0, "reservation": time.Minute} {
		t.Run(name, func(t *testing.T) {
			g := newFakeShards(t, 1, 2)
			for i := range uint64(3) { // each takes 4 of 10 tokens, so the third one exceeds the limit
				for _, c := range []serve.Caller{g.frameCaller(2*i + 1), serve.NonIdempotentCaller(g)} {
					d, err := coordinate(t.Context(), planOf(4, limitIn(1), shadow(limitIn(2))), ttl, c)
					if err != nil {
						t.Fatalf("request %d: %v", i, err)
					}

					over := g.used(2, limitIn(2)) > 6 && d.results[1].Denied
					if (!d.allowed && g.used(1, limitIn(1)) <= 6) || d.results[0].Denied == d.allowed {
						t.Fatalf("request %d: got %+v, want it denied only by the first limit", i, d)
					}
					if over && len(d.holds) > 1 {
						t.Errorf("got holds %v, want none for the exceeded shadow limit", d.holds)
					}
					if ttl == 0 {
						continue
					}

					for j := range d.holds {
						if _, err := g.settleHold(&d.holds[j], 1); err != nil {
							t.Errorf("commit of request %d: %v", i, err)
						}
					}
				}
			}
		})
	}

	// If all limits are exceeded shadow limits, the request is allowed and holds nothing.
	g := newFakeShards(t, 1, 2)
	d, err := coordinate(t.Context(), planOf(11, shadow(limitIn(1)), shadow(limitIn(2))), time.Minute, g.frameCaller(1))
	if err != nil || !d.allowed || len(d.holds) != 0 {
		t.Errorf("only shadow limits: got %+v, error %v; want allowed without holds", d, err)
	}
}

func TestPartialConfirmReturnsOutcomeUnknown(t *testing.T) {
	for _, inner := range []error{fsm.Errorf(fsm.NotFound, "no"), fsm.Errorf(fsm.Expired, "late"), fsm.ErrOverloaded, fsm.ErrNotLeader} {
		if k := serve.KindOf(fmt.Errorf("%w: confirm: %w", fsm.ErrOutcomeUnknown, inner)); k != serve.OutcomeUnknown {
			t.Errorf("%v: got kind %v, want outcome unknown", inner, k)
		}
	}

	g := newFakeShards(t, 1, 2)
	g.fault = func(n int, group uint32) fault { return map[bool]fault{true: rejected}[n >= 2 && group == 2] }
	_, err := coordinate(t.Context(), planOf(weight, limitIn(1), limitIn(2)), 0, serve.NonIdempotentCaller(g))
	if serve.KindOf(err) != serve.OutcomeUnknown {
		t.Errorf("only one of two groups confirmed: got error %v of kind %v, want outcome unknown", err, serve.KindOf(err))
	}
}

// The limits of an Envoy request can have different weights, even in one group.
func TestDifferentWeightsAreTakenAtomically(t *testing.T) {
	g := newFakeShards(t, 1)
	other := limitIn(1)
	other.Key = limits.Key{9}

	check := func(a, b uint32) bool {
		p := &plan{matches: []policy.Match{{Limit: limitIn(1)}, {Limit: other}}}
		p.parts = []part{
			{group: 1, weight: a, limits: []limits.Limit{limitIn(1)}, matchIndexes: []int{0}},
			{group: 1, weight: b, limits: []limits.Limit{other}, matchIndexes: []int{1}},
		}

		d, err := decide(t.Context(), p, serve.NonIdempotentCaller(g))
		if err != nil {
			t.Fatal(err)
		}
		return d.allowed
	}
	if !check(2, 9) || check(2, 9) || check(9, 1) {
		t.Error("got an unexpected decision, want only the first of the three requests to be allowed")
	}

	if a, b := g.used(1, limitIn(1)), g.used(1, other); a != 2 || b != 9 {
		t.Errorf("got %d and %d tokens in use, want 2 and 9", a, b)
	}
}

// A command that state machines cannot decode would halt all replicas.
func TestInvalidLimitIsNotProposed(t *testing.T) {
	g := newFakeShards(t, 1)
	bad := limitIn(1)
	bad.Rate = limits.MaxRate + 1
	_, err := envoyCounters{&service{node: g}}.Take(t.Context(), []uint32{1}, []policy.Match{{Limit: bad}})
	if serve.KindOf(err) != serve.Invalid || g.calls != 0 {
		t.Errorf("got error %v after %d calls, want INVALID after 0", err, g.calls)
	}
}
