package limits

import (
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// harness executes the same log with the state machine and with the model.
type harness struct {
	*modelstest.Pair
	t   *rapid.T  // draws random values; nil in tests with fixed logs
	seq [4]uint64 // last frame sequence number of each client

	calendar limits.Calendar
	holds    []uint64    // ids of the holds created so far
	sent     []fsm.Frame // earlier frames, to be sent again as retries
}

func newRandomHarness(t *rapid.T) *harness {
	b := newHarness(t)
	b.t, b.calendar = t, limits.Calendar(rapid.IntRange(0, 6).Draw(t, "calendar"))
	return b
}

func newHarness(t modelstest.TB) *harness {
	b := &harness{Pair: modelstest.New(t, limits.Type(), Type())}
	b.Describe = describeResult
	return b
}

// applyEntry executes an entry and compares all results.
func (b *harness) applyEntry(e fsm.Entry) {
	for _, x := range b.Apply(e) {
		b.recordHolds(x)
	}
}

func describeResult(op uint8, body []byte) any {
	switch op {
	case limits.OpTake, limits.OpReserve, limits.OpRecord:
		r, _ := limits.DecodeTakeResult(body)
		return fmt.Sprintf("%+v", r)
	case limits.OpLease:
		r, _ := limits.DecodeLeaseResult(body)
		return fmt.Sprintf("%+v", r)
	}
	return body
}

func (b *harness) recordHolds(x models.Execution) {
	if x.Result.Code != fsm.OK {
		return
	}

	switch x.Call.Op {
	case limits.OpTake, limits.OpReserve:
		if r, _ := limits.DecodeTakeResult(x.Result.Body); r.Hold != 0 {
			b.holds = append(b.holds, r.Hold)
		}
	case limits.OpLease:
		if r, _ := limits.DecodeLeaseResult(x.Result.Body); r.ID != 0 {
			b.holds = append(b.holds, r.ID)
		}
	}
}

// drawRules returns the limit parameters for a key. If rulesMayChange is set, they may vary from call to call.
func (b *harness) drawRules(key byte, rulesMayChange bool) limits.Params {
	version := 0
	if rulesMayChange {
		version = rapid.IntRange(0, 2).Draw(b.t, "version")
	}

	windows := [...]fsm.Millis{1000, 700, 60_000}
	p := limits.Params{Algorithm: limits.Algorithm(1 + key%6), Rate: uint32(3 + version), Window: windows[(int(key)/6+version)%3], Burst: uint32(5 + 2*version)}
	if rulesMayChange && version == 2 && rapid.IntRange(0, 4).Draw(b.t, "other algorithm") == 0 {
		p.Algorithm = limits.Algorithm(rapid.IntRange(1, 6).Draw(b.t, "algorithm"))
	}
	if p.Algorithm == limits.FixedWindow && key >= 6 {
		p.Calendar = b.calendar
	}
	return p
}

func (b *harness) drawLimits(rulesMayChange bool) []limits.Limit {
	var list []limits.Limit
	first := rapid.IntRange(0, 11).Draw(b.t, "key")
	for i := range rapid.SampledFrom([]int{1, 1, 1, 2, 3}).Draw(b.t, "limits") {
		key := byte((first + 5*i) % 12)
		list = append(list, limits.Limit{
			Key: limits.Key{key}, Policy: uint32(key) + 1, Shadow: rapid.IntRange(0, 9).Draw(b.t, "shadow") == 0, Params: b.drawRules(key, rulesMayChange),
		})
	}
	return list
}

// drawHoldID returns the id of a recent hold, or an arbitrary id if there is none.
func (b *harness) drawHoldID() uint64 {
	if len(b.holds) == 0 {
		return 7
	}
	return b.holds[max(0, len(b.holds)-1-rapid.IntRange(0, 5).Draw(b.t, "hold"))]
}

func keysOf(all []limits.Limit) (keys []limits.Key) {
	for _, l := range all {
		keys = append(keys, l.Key)
	}
	return keys
}

func (b *harness) drawCall(rulesMayChange bool) fsm.Call {
	all := b.drawLimits(rulesMayChange)
	weight := uint32(rapid.IntRange(1, 4).Draw(b.t, "weight"))
	ttl := rapid.SampledFrom([]fsm.Millis{1, 300, 1000, 50_000}).Draw(b.t, "ttl")
	var req interface{ Append([]byte) []byte }

	op := rapid.SampledFrom([]uint8{limits.OpTake, limits.OpTake, limits.OpTake, limits.OpReserve, limits.OpSettle, limits.OpLease, limits.OpRecord, limits.OpReset}).Draw(b.t, "op")
	switch op {
	case limits.OpTake:
		req = &limits.TakeRequest{Weight: weight, Limits: all}
	case limits.OpReserve:
		req = &limits.ReserveRequest{TTL: ttl, TakeRequest: limits.TakeRequest{Weight: weight, Limits: all}}
	case limits.OpSettle:
		req = &limits.SettleRequest{ID: b.drawHoldID(), Mode: limits.SettleMode(rapid.IntRange(1, 2).Draw(b.t, "mode")), Actual: uint32(rapid.IntRange(0, 5).Draw(b.t, "actual")), Keys: keysOf(all)}
	case limits.OpLease:
		l := &limits.LeaseRequest{Want: weight, TTL: ttl, Limits: all}
		if rapid.Bool().Draw(b.t, "returns") {
			l.Returns = []limits.LeaseReturn{{ID: b.drawHoldID(), Unused: uint32(rapid.IntRange(0, 3).Draw(b.t, "unused"))}}
		}
		req = l
	case limits.OpRecord:
		req = &limits.RecordRequest{Tokens: int64(rapid.IntRange(-6, 6).Draw(b.t, "tokens")), Limits: all}
	case limits.OpReset:
		req = &limits.ResetRequest{Keys: keysOf(all)}
	}

	return fsm.Call{Type: limits.TypeID, Op: op, Body: req.Append(nil)}
}

// drawFrame returns a new frame from one of four clients, or a retry of an earlier frame.
func (b *harness) drawFrame(rulesMayChange bool) fsm.Frame {
	if len(b.sent) > 0 && rapid.IntRange(0, 4).Draw(b.t, "again") == 0 {
		return b.sent[len(b.sent)-1-rapid.IntRange(0, min(len(b.sent)-1, 20)).Draw(b.t, "which")]
	}

	c := rapid.IntRange(0, 3).Draw(b.t, "client")
	b.seq[c] += uint64(rapid.SampledFrom([]int{1, 1, 1, 2}).Draw(b.t, "seq"))
	f := fsm.Frame{Client: [16]byte{byte(c + 1)}, Seq: b.seq[c], Deadline: b.Now + fsm.Time(rapid.SampledFrom([]int{-1, 10_000, 60_000}).Draw(b.t, "deadline"))}
	f.AckUpTo = f.Seq - min(f.Seq, uint64(rapid.SampledFrom([]int{1, 1, 2, 20}).Draw(b.t, "open")))

	for range rapid.IntRange(1, 3).Draw(b.t, "calls") {
		call := b.drawCall(rulesMayChange)
		if rapid.IntRange(0, 9).Draw(b.t, "noop") == 0 {
			call = fsm.Noop()
		}
		f.Calls = append(f.Calls, call)
	}

	b.sent = append(b.sent, f)
	return f
}

func (b *harness) run(rulesMayChange bool) {
	for range rapid.IntRange(1, 60).Draw(b.t, "entries") {
		b.Now += fsm.Time(rapid.SampledFrom([]int64{0, 0, 1, 100, 333, 334, 1000, 20_000, 70_000, 300_000, 100_000_000, 3_456_000_000, -50}).Draw(b.t, "passes"))
		if rapid.IntRange(0, 4).Draw(b.t, "sweep") == 0 {
			b.applyEntry(fsm.Entry{Kind: fsm.Sweep})
			continue
		}

		e := fsm.Entry{}
		for range rapid.IntRange(1, 2).Draw(b.t, "frames") {
			e.Frames = append(e.Frames, b.drawFrame(rulesMayChange))
		}
		b.applyEntry(e)
	}

	b.Check()
}

// The model and the state machine are written independently and must give the same responses: for every algorithm, with
// repeated and late frames, reservations, leases, resets, sweeps and changing policies.
func TestModelMatchesStateMachineResults(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) { newRandomHarness(t).run(true) })
}

// The model and the state machine must agree on which frames to execute, for any sequence numbers, acknowledgements, deadlines
// and pauses.
func TestModelMatchesStateMachineFrameDeduplication(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		b := newRandomHarness(t)
		maxAcked := rapid.SampledFrom([]uint64{2, 40}).Draw(t, "acknowledged at most")
		for range rapid.IntRange(1, 80).Draw(t, "entries") {
			b.Now += fsm.Time(rapid.SampledFrom([]int64{0, 0, 0, 0, 30_000, 200_000}).Draw(t, "passes"))
			if rapid.IntRange(0, 5).Draw(t, "sweep") == 0 {
				b.applyEntry(fsm.Entry{Kind: fsm.Sweep})
				continue
			}

			seq := rapid.Uint64Range(1, 40).Draw(t, "seq")
			b.applyEntry(fsm.Entry{Frames: []fsm.Frame{{
				Client: [16]byte{1}, Seq: seq, AckUpTo: rapid.Uint64Range(0, min(seq-1, maxAcked)).Draw(t, "acknowledged"),
				Deadline: b.Now + fsm.Time(rapid.SampledFrom([]int{-1, 60_000}).Draw(t, "deadline")), Calls: []fsm.Call{fsm.Noop()},
			}}})
		}
	})
}

// drawParams draws the parameters of a limit.
func drawParams(t *rapid.T, a limits.Algorithm) limits.Params {
	p := limits.Params{
		Algorithm: a,
		Rate:      uint32(rapid.IntRange(1, 12).Draw(t, "rate")),
		Window:    rapid.SampledFrom([]fsm.Millis{1, 3, 7, 100, 1000, 60_000, 3_600_000}).Draw(t, "window"),
	}

	switch a {
	case limits.TokenBucket, limits.LeakyBucket:
		p.Burst = uint32(rapid.IntRange(1, 20).Draw(t, "burst"))
	case limits.FixedWindow:
		if p.Calendar = limits.Calendar(rapid.IntRange(0, 6).Draw(t, "calendar")); p.Calendar != limits.None {
			p.Window = p.Calendar.Window()
		}
	}
	return p
}

// drawStep draws how far to advance the clock. Most results change after one token's refill time or after one window, so it
// favors those durations and durations that differ from them by a millisecond.
func drawStep(t *rapid.T, p limits.Params) fsm.Time {
	token := max(p.Window/int64(p.Rate), 1)
	return fsm.Time(rapid.SampledFrom([]fsm.Millis{
		0, 0, 0, 1, token, token - 1, token + 1, p.Window - 1, p.Window, p.Window / 2, 3 * p.Window, rapid.Int64Range(0, 2*p.Window).Draw(t, "some"),
	}).Draw(t, "step"))
}

func TestModelMatchesStateMachineForEveryAlgorithm(t *testing.T) {
	for _, a := range []limits.Algorithm{
		limits.TokenBucket, limits.SlidingWindow, limits.SlidingLog, limits.FixedWindow, limits.LeakyBucket, limits.Concurrency,
	} {
		t.Run(a.String(), func(t *testing.T) {
			rapid.Check(t, func(t *rapid.T) {
				b := newHarness(t)
				p := drawParams(t, a)

				b.t = t
				one := []limits.Limit{{Key: limits.Key{1}, Policy: 2, Params: p}}
				for range rapid.IntRange(1, 40).Draw(t, "steps") {
					b.Now += drawStep(t, p)
					weight := uint32(rapid.IntRange(0, int(max(p.Rate, p.Burst))+1).Draw(t, "weight"))
					ttl := rapid.SampledFrom([]fsm.Millis{1, 5, min(p.Window, limits.MaxReserveMillis), limits.MaxReserveMillis}).Draw(t, "ttl")
					take := limits.TakeRequest{Weight: weight, Limits: one}

					switch rapid.IntRange(0, 9).Draw(t, "action") {
					case 0:
						b.applyEntry(fsm.Entry{Kind: fsm.Sweep})
					case 1, 2:
						take.Weight = max(weight, 1) // the service rejects reservations of 0 tokens
						b.do(limits.OpReserve, &limits.ReserveRequest{TTL: ttl, TakeRequest: take})
					case 3, 4:
						mode := limits.SettleMode(rapid.IntRange(1, 2).Draw(t, "mode"))
						b.do(limits.OpSettle, &limits.SettleRequest{ID: b.drawHoldID(), Mode: mode, Actual: weight, Keys: keysOf(one)})
					case 5:
						b.do(limits.OpLease, &limits.LeaseRequest{Want: weight, TTL: min(ttl, limits.MaxLeaseMillis), Limits: one})
					case 6:
						tokens := int64(weight) * rapid.SampledFrom([]int64{-1, 1}).Draw(t, "sign")
						b.do(limits.OpRecord, &limits.RecordRequest{Tokens: tokens, Limits: one})
					default:
						b.do(limits.OpTake, &take)
					}
				}

				b.Check()
				if left := b.Drain(); left != 0 {
					t.Fatalf("%d rows never expire", left)
				}
			})
		})
	}
}

// do executes a command in an entry of its own.
func (b *harness) do(op uint8, req interface{ Append([]byte) []byte }) {
	call := fsm.Call{Type: limits.TypeID, Op: op, Body: req.Append(nil)}
	b.recordHolds(models.Execution{Call: call, Result: b.Do(op, call.Body)})
}

// The years are chosen to cover the leap year rules: 2000 and 2024 are leap years, and 2023 and 2100 are not.
func TestCalendarWindowsMatchPackageTime(t *testing.T) {
	var all []limits.Limit
	for c := limits.Minute; c.String() != ""; c++ {
		p := limits.Params{Algorithm: limits.FixedWindow, Rate: 1 << 20, Window: c.Window(), Calendar: c}
		all = append(all, limits.Limit{Key: limits.Key{byte(c)}, Policy: uint32(c), Params: p})
	}

	b := newHarness(t)
	for _, year := range []int{2000, 2023, 2024, 2100} {
		for d := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC); d.Year() == year; d = d.AddDate(0, 0, 1) {
			for _, at := range []int64{d.UnixMilli() - 1, d.UnixMilli()} {
				b.Now = fsm.Time(at)
				b.do(limits.OpTake, &limits.TakeRequest{Weight: 1, Limits: all})
				for _, l := range all {
					if start, end := calendarWindow(l.Calendar, b.Now, 0); int64(end-start) > l.Calendar.Window() {
						t.Fatalf("a %v of %d ms is longer than Calendar.Window()", l.Calendar, end-start)
					}
				}
			}
		}
	}
}

// While policies do not change, the state machine never allows more than the limits permit.
func TestStateMachineNeverOverAdmits(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		b := newRandomHarness(t)
		b.run(false)
		if violations := b.Model.InvariantViolations(); len(violations) > 0 {
			t.Fatal(violations)
		}
	})
}

// These fixed logs cover edge cases that a model can easily get wrong.
func TestModelMatchesStateMachineInEdgeCases(t *testing.T) {
	frame := func(b *harness, seq, acked uint64, calls ...fsm.Call) fsm.Frame {
		return fsm.Frame{Client: [16]byte{1}, Seq: seq, AckUpTo: acked, Deadline: b.Now + 60_000, Calls: append(calls, fsm.Noop())}
	}

	limit := func(p limits.Params) []limits.Limit {
		return []limits.Limit{{Key: limits.Key{7}, Policy: 8, Params: p}}
	}

	take := func(p limits.Params) fsm.Call {
		return fsm.Call{Type: limits.TypeID, Op: limits.OpTake, Body: (&limits.TakeRequest{Weight: 1, Limits: limit(p)}).Append(nil)}
	}

	lease := func(p limits.Params) fsm.Call {
		return fsm.Call{Type: limits.TypeID, Op: limits.OpLease, Body: (&limits.LeaseRequest{Want: 4, TTL: 1, Limits: limit(p)}).Append(nil)}
	}

	bucket := limits.Params{Algorithm: limits.TokenBucket, Rate: 3, Window: 1000, Burst: 5}
	for name, run := range map[string]func(b *harness, entry func(...fsm.Frame)){
		"a frame after a later one": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 2, 0))
			entry(frame(b, 1, 0))
		},
		"a late frame of a client that was forgotten in between": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 1, 0))
			b.Now += 200_000
			entry(frame(b, 3, 0))
			b.applyEntry(fsm.Entry{Kind: fsm.Sweep})
			entry(frame(b, 2, 0))
		},
		"the next frame in a slot that is in use": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 7, 0))
			entry(frame(b, 7+fsm.MaxWindow, 0))
		},
		"a frame repeated long after, and again after a sweep": func(b *harness, entry func(...fsm.Frame)) {
			first := frame(b, 1, 0, take(bucket))
			entry(first)
			b.Now += 300_000
			second := frame(b, 2, 1, take(bucket))
			entry(second, first)
			b.applyEntry(fsm.Entry{Kind: fsm.Sweep})
			entry(second)
		},
		"a bucket a millisecond later": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 1, 0, take(bucket), take(bucket)))
			b.Now++
			entry(frame(b, 2, 1, take(bucket)))
		},
		"half of what is free is lent": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 1, 0, lease(bucket)))
			entry(frame(b, 2, 1, lease(limits.Params{Algorithm: limits.SlidingWindow, Rate: 3, Window: 1000})))
		},
		"a week": func(b *harness, entry func(...fsm.Frame)) {
			entry(frame(b, 1, 0, take(limits.Params{Algorithm: limits.FixedWindow, Rate: 3, Window: limits.Week.Window(), Calendar: limits.Week})))
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t)
			run(b, func(frames ...fsm.Frame) { b.applyEntry(fsm.Entry{Frames: frames}) })
			if violations := b.Model.InvariantViolations(); len(violations) > 0 {
				t.Error(violations)
			}
		})
	}
}
