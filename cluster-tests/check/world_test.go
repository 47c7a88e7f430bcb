package check

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
)

// world is a test fixture that generates the log of one shard and the history of its clients, as in a cluster without faults. The real state
// machine produces the responses, and tests then corrupt some of them.
type world struct {
	t       *testing.T
	reg     *fsm.Registry
	store   *fsmtest.MemoryStore
	machine *fsm.Machine
	log     []Entry
	ops     []history.Op
	// outcomes are the results of the log's entries.
	outcomes []fsm.Outcome
	now      fsm.Time      // shard time of the last entry
	clock    time.Duration // call time of the last operation in the history
	seq      uint64        // sequence number of the last frame
}

const testShard = 1

// testLimit allows 5 requests in a window that is long enough not to reset during a test.
var testLimit = fsmlimits.Params{Algorithm: fsmlimits.FixedWindow, Rate: 5, Window: 360 * 24 * 3600 * 1000}

func newWorld(t *testing.T, others ...fsm.Type) *world {
	t.Helper()
	w := &world{t: t, store: fsmtest.NewMemoryStore(), now: 1_700_000_000_000}

	var err error
	if w.reg, err = fsm.New(append(others, fsmlimits.Type())...); err != nil {
		t.Fatal(err)
	}

	if w.machine, err = fsm.Open(w.reg, w.store); err != nil {
		t.Fatal(err)
	}

	w.applyEntry(fsm.Entry{Kind: fsm.TermStart})
	return w
}

// applyEntry appends an entry to the log, 10 ms after the previous one, and applies it to the state machine.
func (w *world) applyEntry(e fsm.Entry) fsm.Outcome {
	w.t.Helper()
	w.now += 10
	e.Time = w.now
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = fsm.Level
	}

	index := uint64(len(w.log) + 1)
	data := e.Append(nil)
	w.log = append(w.log, Entry{Index: index, Term: 1, Data: data})
	outs, err := w.machine.Apply([]fsm.LogEntry{{Index: index, Term: 1, Data: data}})
	if err == nil {
		err = w.machine.Flush()
	}
	if err != nil {
		w.t.Fatal(err)
	}

	w.outcomes = append(w.outcomes, outs[0])
	return outs[0]
}

// limitsOf returns testLimit for a key, which is padded to the fixed key length.
func limitsOf(key string) []fsmlimits.Limit {
	return []fsmlimits.Limit{{Key: fsmlimits.Key([]byte(key + "............")[:12]), Policy: 1, Params: testLimit}}
}

// frame returns the next frame of the only client.
func (w *world) frame(calls ...fsm.Call) fsm.Frame {
	w.seq++
	return fsm.Frame{Client: [16]byte{1}, Seq: w.seq, AckUpTo: w.seq - 1, Deadline: w.now + 10_000, Calls: calls}
}

func takeCall(key string, weight uint32) fsm.Call {
	req := fsmlimits.TakeRequest{Weight: weight, Limits: limitsOf(key)}
	return fsm.Call{Type: fsmlimits.TypeID, Op: fsmlimits.OpTake, Body: req.Append(nil)}
}

// begin returns an operation that is called now and returns a millisecond later.
func (w *world) begin(kind, key string) history.Op {
	w.clock += 2 * time.Millisecond
	return history.Op{
		Process: "p", Call: w.clock, Return: w.clock + time.Millisecond, Outcome: history.Definite,
		Input: limits.Op{Kind: kind, Request: sdklimits.Request{Client: key}},
	}
}

// check records a rate limit check and returns its operation, which the test may corrupt.
func (w *world) check(key string) *history.Op {
	w.t.Helper()
	op := w.begin(limits.KindCheck, key)
	f := w.frame(takeCall(key, 1))
	out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	op.Trace = trace(out.Index, out.Time)
	op.Trace.Seq = f.Seq
	op.Output = w.decision(out.Results[0], out.Time)
	w.ops = append(w.ops, op)
	return &w.ops[len(w.ops)-1]
}

// markLimited sets Limited in all operations, which declares that a limit is known to apply to each request.
func (w *world) markLimited() {
	for i := range w.ops {
		in := w.ops[i].Input.(limits.Op)
		in.Limited = true
		w.ops[i].Input = in
	}
}

// lease requests a lease of rate-limit tokens, in a log entry of its own, and returns the result.
func (w *world) lease(key string, want uint32, returns ...fsmlimits.LeaseReturn) fsmlimits.LeaseResult {
	w.t.Helper()
	req := fsmlimits.LeaseRequest{Want: want, TTL: 1000, Returns: returns, Limits: limitsOf(key)}
	f := w.frame(fsm.Call{Type: fsmlimits.TypeID, Op: fsmlimits.OpLease, Body: req.Append(nil)})
	out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	r, err := fsmlimits.DecodeLeaseResult(out.Results[0].Body)
	if err != nil {
		w.t.Fatal(err)
	}
	return r
}

// spend records a decision that the SDK made locally from its lease, at the given delay after the last entry.
func (w *world) spend(key string, weight uint32, after time.Duration) {
	op := w.begin(limits.KindLease, key)
	in := op.Input.(limits.Op)
	in.Request.Weight = weight
	op.Input = in
	op.Output = sdklimits.Decision{Allowed: true}
	op.Call = time.Duration(w.now)*time.Millisecond + after
	op.Return = op.Call
	w.ops = append(w.ops, op)
}

// peek records a query of the current state and returns its operation.
func (w *world) peek(key string) *history.Op {
	w.t.Helper()
	op := w.begin(limits.KindPeek, key)
	req := fsmlimits.TakeRequest{Weight: 1, Limits: limitsOf(key)}
	results, at, err := w.reg.Query(w.store.View(), []fsm.Call{{Type: fsmlimits.TypeID, Op: fsmlimits.OpPeek, Body: req.Append(nil)}})
	if err != nil {
		w.t.Fatal(err)
	}

	op.Trace = trace(at.Index, at.Time)
	op.Trace.Query = true
	op.Output = w.decision(results[0], at.Time)
	w.ops = append(w.ops, op)
	return &w.ops[len(w.ops)-1]
}

func trace(index uint64, at fsm.Time) client.Trace {
	return client.Trace{Shard: testShard, Client: [16]byte{1}, Index: index, Time: time.UnixMilli(int64(at))}
}

// decision converts a state machine result to the SDK's Decision.
func (w *world) decision(r fsm.Result, now fsm.Time) sdklimits.Decision {
	w.t.Helper()
	t, err := fsmlimits.DecodeTakeResult(r.Body)
	if err != nil {
		w.t.Fatal(err)
	}

	l := t.Limits[0]
	row := sdklimits.State{
		PolicyID: catalog.PolicyID(l.Policy), Limit: testLimit.Rate, Window: time.Duration(testLimit.Window) * time.Millisecond,
		Remaining: l.Remaining, Used: l.Used, Denied: l.Denied, ResetAt: time.UnixMilli(int64(now) + l.ResetIn),
		RetryAfter: time.Duration(l.RetryIn) * time.Millisecond,
	}
	return sdklimits.Decision{Allowed: t.Allowed, Remaining: l.Remaining, Limits: []sdklimits.State{row}}
}

func (w *world) replay() *Report {
	return Replay(all.Types(), map[uint32][]Entry{testShard: w.log}, w.ops)
}

// requireViolations checks that violations are reported, and only of the given kind.
func requireViolations(t *testing.T, violations []Violation, kind string) {
	t.Helper()
	if len(violations) == 0 {
		t.Errorf("got no violations, want %s", kind)
	}

	for _, v := range violations {
		if v.Kind != kind {
			t.Errorf("want only violations of kind %s, got %s", kind, v)
		}
	}
}
