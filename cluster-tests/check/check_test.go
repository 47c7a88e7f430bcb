package check

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// mixedOutcomeWorld returns a history of three keys with operations of all outcomes.
func mixedOutcomeWorld(t *testing.T) *world {
	w := newWorld(t)
	for range 7 {
		for _, key := range []string{"a", "b", "c"} {
			w.check(key)
		}
		w.peek("b")
	}

	lost := w.check("c") // it was executed, but its response is lost
	lost.Outcome = history.Unknown
	lost.Output = nil
	lost.Return = time.Hour
	lost.Trace.Index = 0
	lost.Trace.Time = time.Time{}

	neverArrived := w.begin(limits.KindCheck, "a") // it never reached the shard
	neverArrived.Outcome = history.Unknown
	neverArrived.Return = time.Hour
	neverArrived.Trace = client.Trace{Shard: testShard, Client: [16]byte{1}, Seq: 1000}

	failed := neverArrived
	failed.Outcome = history.Failed
	failed.Trace.Seq = 1001

	local := w.begin(limits.KindCheck, "a") // the SDK decided without a shard
	local.Output = sdklimits.Decision{Allowed: true}
	w.ops = append(w.ops, neverArrived, failed, local)
	return w
}

func TestReplayAcceptsCorrectHistory(t *testing.T) {
	w := mixedOutcomeWorld(t)
	w.applyEntry(fsm.Entry{Kind: fsm.Sweep})
	w.log = append(w.log, Entry{Index: uint64(len(w.log) + 1), Term: 1, Type: raft.LogConfiguration, Data: []byte("raft configuration")})

	r := w.replay()
	if len(r.Violations) > 0 {
		t.Fatal(r.Violations)
	}
	if r.Definite != 29 || r.Unknown != 2 || r.Executed != 1 || r.Failed != 1 || r.Local != 1 || r.Checked != 28 || r.Queries != 7 || r.Unverifiable != 0 {
		t.Errorf("Replay() = %+v, want 29 definite, 2 unknown (1 executed), 1 failed, 1 local, 28 checked, 7 queries, 0 unverifiable", r)
	}
}

// Each kind of violation is detected and reported with the right kind.
func TestReplayFindsViolations(t *testing.T) {
	for _, test := range []struct {
		name, kind string
		corrupt    func(w *world)
	}{
		{"a check is allowed although no token is left", "result", func(w *world) {
			d := w.ops[len(w.ops)-8].Output.(sdklimits.Decision)
			d.Allowed = !d.Allowed
			w.ops[len(w.ops)-8].Output = d
		}},
		{"a response with a wrong number of remaining tokens", "result", func(w *world) {
			w.ops[5].Output.(sdklimits.Decision).Limits[0].Remaining++
		}},
		{"an acknowledged operation that is not in the log", "lost", func(w *world) { w.ops[4].Trace.Seq = 500 }},
		{"a log without its end", "lost", func(w *world) { w.log = w.log[:len(w.log)-3] }},
		{"a log with a gap", "log", func(w *world) {
			w.ops = nil
			w.log = append(w.log[:4], w.log[5:]...)
		}},
		{"an unreadable entry", "log", func(w *world) {
			w.ops = nil
			w.log[4].Data = append([]byte(nil), w.log[4].Data...)
			w.log[4].Data[8]++
		}},
		{"no log of the shard", "log", func(w *world) { w.ops[0].Trace.Shard = 9 }},
		{"a failed operation with an effect", "effect", func(w *world) { w.ops[0].Outcome = history.Failed }},
		{"an order that contradicts real time", "order", func(w *world) { w.ops[12].Return = w.ops[4].Call - 1 }},
		{"a response with a wrong position", "order", func(w *world) { w.ops[4].Trace.Index++ }},
		{"a response with a wrong time", "time", func(w *world) { w.ops[4].Trace.Time = w.ops[4].Trace.Time.Add(time.Millisecond) }},
		{"a query of an old state", "order", func(w *world) {
			old, late := w.ops[3], w.peek("b")
			late.Trace = old.Trace
			late.Output = old.Output
		}},
		{"a response that no state explains", "result", func(w *world) {
			w.ops[11].Output = w.ops[3].Output
		}},
		{"a query served from an entry that is not committed", "lost", func(w *world) { w.peek("b").Trace.Index = 10_000 }},
		{"a query without a position", "lost", func(w *world) { w.peek("b").Trace.Index = 0 }},
		{"a response without a shard", "lost", func(w *world) {
			w.markLimited()
			w.ops[4].Trace = client.Trace{}
			w.ops = w.ops[:len(w.ops)-1]
		}},
		{"a response without the limit that applies", "result", func(w *world) {
			w.ops[5].Output = sdklimits.Decision{Allowed: true, Remaining: sdklimits.Unlimited}
			w.markLimited()
		}},
		{"a response without a shard although a limit applies", "result", func(w *world) { w.markLimited() }},
		{"a query served without the limit that applies", "result", func(w *world) {
			w.ops = w.ops[:len(w.ops)-1]
			w.ops[3].Output = sdklimits.Decision{Allowed: true}
			w.markLimited()
		}},
		{"a repeated frame that was executed again", "result", func(w *world) {
			// Execute the frame again without its client ID, so that the state machine does not recognize the retry and consumes a
			// second token. The log still shows an ordinary retry, so the next response differs from the model's result.
			f := fsm.Frame{Client: [16]byte{2}, Seq: 1, Deadline: w.now + 10_000, Calls: []fsm.Call{takeCall("d", 1)}}
			w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}})
			again := f
			again.Client = [16]byte{}
			w.applyEntry(fsm.Entry{Frames: []fsm.Frame{again}})
			w.log[len(w.log)-1].Data = (&fsm.Entry{Time: w.now, Level: fsm.Level, Frames: []fsm.Frame{f}}).Append(nil)
			w.check("d")
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := mixedOutcomeWorld(t)
			test.corrupt(w)
			requireViolations(t, w.replay().Violations, test.kind)
		})
	}
}

// A client's frame may contain only a placeholder, because the node executed the operation in a separate frame. Replay must find
// the operation in that frame.
func TestReplayFindsOperationExecutedInAnotherFrame(t *testing.T) {
	w := newWorld(t)
	op := w.begin(limits.KindCheck, "a")
	f := w.frame(fsm.Noop())
	out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	op.Trace = trace(out.Index, out.Time)
	op.Trace.Seq = f.Seq
	elsewhere := fsm.Frame{
		Client: serve.OperationClientID(op.Trace.Client, testShard, f.Seq, 0), Seq: 1, Deadline: w.now + 10_000, Calls: []fsm.Call{takeCall("a", 1)},
	}
	done := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{elsewhere}}).Frames[0]
	op.Output = w.decision(done.Results[0], done.Time)

	w.ops = append(w.ops, op)
	if r := w.replay(); len(r.Violations) > 0 {
		t.Error(r.Violations)
	}

	w.log = w.log[:len(w.log)-1]
	requireViolations(t, w.replay().Violations, "result")
}
