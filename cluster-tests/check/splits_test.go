package check

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/fsm"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestReplayDetectsCommandExecutedInTwoShards(t *testing.T) {
	const other, child = 2, 3 // other has never split, so it accepts every slot
	sdk := [16]byte{1}

	forward := serve.ForwardClientID(sdk, testShard, 1, 0)
	step := serve.OperationClientID(sdk, testShard, 1, 0)
	for name, test := range map[string]struct {
		moved   bool                // the frame reaches the parent after the split
		senders map[uint32][16]byte // the client ID of each copy of the command, by shard
		want    string
	}{
		"forwarded once":  {true, map[uint32][16]byte{child: forward}, ""},
		"forwarded twice": {true, map[uint32][16]byte{child: forward, other: forward}, "executed in both"},
		"in both halves":  {false, map[uint32][16]byte{child: step}, "and again in shard 3"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			req := fsmlimits.TakeRequest{Weight: 1, Limits: limitsOf("a")}
			req.Limits[0].Home = fsmlimits.Home{Slot: 70, Known: true}
			f := w.frame(fsm.Call{Type: fsmlimits.TypeID, Op: fsmlimits.OpTake, Body: req.Append(nil)})
			if !test.moved {
				w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}})
			}
			w.applyEntry(fsm.Entry{Kind: fsm.Split, Split: fsm.SplitSpec{Child: child, Whole: fsm.SlotRange{Last: 99}, At: 50}})
			next := map[uint32]uint64{other: 1, child: uint64(len(w.log) + 1)}
			w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}})

			logs := map[uint32][]Entry{testShard: w.log}
			for shard, sender := range test.senders {
				f.Client = sender
				e := fsm.Entry{Time: w.now, Level: fsm.Level, Frames: []fsm.Frame{f}}
				logs[shard] = []Entry{{Index: next[shard], Term: 2, Data: e.Append(nil)}}
			}
			op := w.begin(limits.KindCheck, "a")
			op.Outcome = history.Unknown
			op.Trace.Shard = testShard
			op.Trace.Client = sdk
			op.Trace.Seq = 1
			got := Replay(all.Types(), logs, []history.Op{op}).Violations
			if (len(got) == 0) != (test.want == "") || !strings.Contains(fmt.Sprint(got), test.want) {
				t.Errorf("Replay() violations = %v, want %q", got, test.want)
			}
		})
	}
}

// An operation's commands must be executed before its response. The only exception is the mark (a command that changes no row;
// see models.Marker) of a reservation with a single limit.
func TestReplayAllowsLateMarkOnlyForSingleLimitReservation(t *testing.T) {
	reserve := func(all ...fsmlimits.Limit) fsm.Call {
		req := fsmlimits.ReserveRequest{ID: 7, TTL: 60_000, TakeRequest: fsmlimits.TakeRequest{Weight: 1, Limits: all}}
		return fsm.Call{Type: fsmlimits.TypeID, Op: fsmlimits.OpReserve, Body: req.Append(nil)}
	}

	a, c := limitsOf("a")[0], limitsOf("c")[0]
	for name, test := range map[string]struct {
		first    fsm.Call
		limits   int
		hold     uint64
		mode     fsmlimits.SettleMode
		accepted bool
	}{
		"mark":                {reserve(a), 1, 0, fsmlimits.Confirm, true},
		"confirmation":        {reserve(a), 1, 7, fsmlimits.Confirm, false},
		"another hold":        {reserve(a), 1, 8, fsmlimits.Confirm, false},
		"refund":              {reserve(a), 1, 0, fsmlimits.Charge, false},
		"mark of two limits":  {reserve(a, c), 2, 0, fsmlimits.Confirm, false},
		"mark without a hold": {takeCall("a", 1), 1, 0, fsmlimits.Confirm, false},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			op := w.begin(limits.KindReserve, "a")
			f := w.frame(fsm.Noop())
			out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]

			op.Trace = trace(out.Index, out.Time)
			op.Trace.Seq = f.Seq
			step := func(seq uint64, call fsm.Call) fsm.FrameOutcome {
				sender := serve.OperationClientID(op.Trace.Client, testShard, f.Seq, 0)
				return w.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Client: sender, Seq: seq, Deadline: w.now + 10_000, Calls: []fsm.Call{call}}}}).Frames[0]
			}

			done := step(1, test.first)
			d := w.decision(done.Results[0], done.Time)
			d.Limits = slices.Repeat(d.Limits, test.limits) // all limits have the same parameters
			op.Output = d
			w.ops = append(w.ops, op)
			w.check("b")

			late := fsmlimits.SettleRequest{ID: test.hold, Mode: test.mode, Keys: []fsmlimits.Key{a.Key}}
			step(2, fsm.Call{Type: fsmlimits.TypeID, Op: fsmlimits.OpSettle, Body: late.Append(nil)})
			if got := w.replay().Violations; !test.accepted {
				requireViolations(t, got, KindOrder)
			} else if len(got) > 0 {
				t.Errorf("got %v, want no violation", got)
			}
		})
	}
}
