package check

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
)

// An SDK may spend the tokens of its lease until the lease expires, but not the tokens that it has returned to the shard.
func TestReplayDetectsOverspentLeases(t *testing.T) {
	for _, test := range []struct {
		name          string
		act           func(w *world)
		wantViolation bool
	}{
		{"all tokens of a lease", func(w *world) {
			n := w.lease("a", 4).Granted
			w.spend("a", n, 5*time.Millisecond)
		}, false},
		{"more than was granted", func(w *world) {
			n := w.lease("a", 4).Granted
			w.spend("a", n, 5*time.Millisecond)
			w.spend("a", 1, 6*time.Millisecond)
		}, true},
		{"after the end of the lease", func(w *world) {
			w.lease("a", 4)
			w.spend("a", 1, 1001*time.Millisecond)
		}, true},
		{"a token that was returned", func(w *world) {
			g := w.lease("a", 4)
			w.spend("a", g.Granted, 5*time.Millisecond)
			w.lease("a", 0, fsmlimits.LeaseReturn{ID: g.ID, Unused: 1})
		}, true},
		{"the rest is returned", func(w *world) {
			g := w.lease("a", 4)
			w.spend("a", g.Granted-1, 5*time.Millisecond)
			w.lease("a", 0, fsmlimits.LeaseReturn{ID: g.ID, Unused: 1})
		}, false},
		{"tokens of another holder", func(w *world) {
			w.lease("a", 4)
			w.spend("a", 1, 5*time.Millisecond)
			w.check("b")
			w.ops[len(w.ops)-1].Process = "q"
			w.ops[len(w.ops)-1].Trace.Client = [16]byte{2}
			w.ops[len(w.ops)-2].Process = "q"
			w.ops = append(w.ops[:len(w.ops)-1:len(w.ops)-1], history.Op{Process: "q", Input: limits.Op{Kind: limits.KindCheck}, Trace: client.Trace{Shard: testShard, Client: [16]byte{2}, Seq: 1000}})
		}, true},
		{"tokens of another limit", func(w *world) {
			w.check("b")
			w.lease("a", 4)
			w.spend("b", 1, 5*time.Millisecond)
		}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := newWorld(t)
			w.check("a") // the model learns from this command which limit applies
			test.act(w)

			r := Replay(all.Types(), map[uint32][]Entry{testShard: SetCommitTimes(w.log, time.UnixMilli(0))}, w.ops)
			if r.LeaseDecisions == 0 {
				t.Error("no decision from a lease was checked")
			}

			if test.wantViolation {
				requireViolations(t, r.Violations, KindLease)
			} else if len(r.Violations) > 0 {
				t.Error(r.Violations)
			}
		})
	}
}
