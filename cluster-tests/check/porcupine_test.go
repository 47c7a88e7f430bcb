package check

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
)

// byClient samples the counters of single clients.
func byClient(rules fsmlimits.Params) Sampling {
	return Sampling{Sequences: models.Sequences{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(limits.Op)
			return in.Request.Client, ok
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			return limits.Sequence(rules), limits.CanJudge(rules, ops)
		},
	}}
}

func TestPorcupineAcceptsAHistoryWithoutFaults(t *testing.T) {
	w := mixed(t)
	r := Porcupine(w.ops[:len(w.ops)-1], byClient(rules))
	if len(r.Violations) > 0 || r.Keys != 3 || r.Operations != len(w.ops)-1 || r.Skipped != 0 {
		t.Errorf("%+v", r)
	}

	// One operation has no shard, so its key is not supported.
	if r := Porcupine(w.ops, byClient(rules)); r.Skipped != 1 || len(r.Violations) > 0 {
		t.Errorf("%+v", r)
	}
}

// If a counter's first operations have an unknown outcome, their time is unknown too. They count toward the window of the
// first response.
func TestOperationsOfUnknownOutcomeMayComeFirst(t *testing.T) {
	w := mixed(t)
	lost := []*history.Op{w.check("new"), w.check("new")}
	w.check("new")

	for _, op := range lost {
		op.Outcome = history.Unknown
		op.Output = nil
		op.Return = time.Hour
	}

	ops := w.ops[len(w.ops)-3:]
	if r := Porcupine(ops, byClient(rules)); len(r.Violations) > 0 || r.Operations != 3 {
		t.Errorf("%+v", r)
	}

	// The count cannot exceed the number of operations.
	if r := Porcupine(ops[1:], byClient(rules)); len(r.Violations) != 1 {
		t.Errorf("%+v", r)
	}
}

// Porcupine ignores the positions in responses. What clients saw is enough.
func TestPorcupineFindsViolations(t *testing.T) {
	for name, breaks := range map[string]func(w *world){
		"a token granted twice": func(w *world) { w.ops[5].Output = w.ops[1].Output },
		"a stale answer":        func(w *world) { w.ops[11].Output = w.ops[3].Output },
		"time that goes back":   func(w *world) { w.ops[5].Trace.Time = w.ops[5].Trace.Time.Add(-time.Second) },
		"an operation of unknown outcome that counts twice": func(w *world) {
			for _, op := range []*history.Op{w.check("x"), w.check("x")} {
				op.Outcome = history.Unknown
				op.Return = time.Hour
			}
			w.check("x")
			w.ops = append(w.ops[:len(w.ops)-2], w.ops[len(w.ops)-1])
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := mixed(t)
			breaks(w)

			for i := range w.ops {
				w.ops[i].Trace.Index = uint64(i)
			}

			s := byClient(rules)
			s.Dir = filepath.Join(t.TempDir(), "artefacts")
			finds(t, Porcupine(w.ops, s).Violations, "linearizability")
			if drawn, err := filepath.Glob(filepath.Join(s.Dir, "*.html")); err != nil || len(drawn) != 1 {
				t.Errorf("drawn: %v, %v", drawn, err)
			}
		})
	}
}

// Operations after one that prevents further checking are skipped and counted, as are the operations that overlap it.
func TestOperationsThatAreLeftOutAreCounted(t *testing.T) {
	w := mixed(t)
	ops := w.ops[:len(w.ops)-1]
	s := byClient(rules)
	if r := Porcupine(ops, s); r.Left != 0 || r.Enough() != nil {
		t.Errorf("%+v, %v", r, r.Enough())
	}

	s.Until = func(op *history.Op) bool { return op == &ops[9] } // the fifth operation on b
	r := Porcupine(ops, s)
	if judged := len(ops) - r.Left; r.Operations != judged || r.Enough() == nil || len(r.Violations) > 0 {
		t.Errorf("%+v, %v", r, r.Enough())
	}

	var keys []*history.Op
	for i := range ops {
		if k, _ := s.Key(&ops[i]); k == "b" {
			keys = append(keys, &ops[i])
		}
	}

	at := slices.Index(keys, &ops[9])
	if part := prefixBefore(keys, s.Until); len(part) != at {
		t.Errorf("%d operations come before number %d", len(part), at)
	}

	keys[at-1].Return = ops[9].Call // still running when ops[9] begins
	if part := prefixBefore(keys, s.Until); len(part) != at-1 {
		t.Errorf("%d operations surely come before number %d", len(part), at)
	}
}

// A response without the limit that applies is wrong in any order.
func TestPorcupineFindsAResponseWithoutALimit(t *testing.T) {
	w := mixed(t)
	w.ops = w.ops[:len(w.ops)-1]
	w.ops[4].Output = sdklimits.Decision{Allowed: true}
	if r := Porcupine(w.ops, byClient(rules)); r.Skipped != 1 || r.Left == 0 {
		t.Errorf("the limit is not known yet: %+v", r)
	}

	w.limited()
	finds(t, Porcupine(w.ops, byClient(rules)).Violations, KindSequence)
}

// A check that does not finish is a violation, not a success.
func TestAnUndecidedHistoryIsAViolation(t *testing.T) {
	w := mixed(t)
	s := byClient(rules)
	s.Timeout = time.Millisecond

	model := s.Model
	s.Model = func(key string, ops []*history.Op) (porcupine.Model, bool) {
		m, ok := model(key, ops)
		step := m.Step
		m.Step = func(state, in, out any) (bool, any) {
			time.Sleep(2 * time.Millisecond)
			return step(state, in, out)
		}
		return m, ok
	}

	finds(t, Porcupine(w.ops, s).Violations, "linearizability")
}

func TestHistoriesAreDrawnOnRequest(t *testing.T) {
	w := mixed(t)
	s := byClient(rules)
	s.Dir = t.TempDir()
	s.Draw = true

	s.Keys = 2
	if r := Porcupine(w.ops[:len(w.ops)-1], s); r.Keys != 2 || len(r.Violations) > 0 {
		t.Errorf("%+v", r)
	}

	if _, err := os.Stat(filepath.Join(s.Dir, "linearizability-b.html")); err != nil {
		t.Error(err)
	}
}

// Operations that overlap those that were cut off may have seen their effects.
func TestALongHistoryIsCutSafely(t *testing.T) {
	var ops []history.Op
	for i := range maxKeyOps + 5 {
		at := time.Duration(i) * time.Millisecond
		ops = append(ops, history.Op{Call: at, Return: at + 1500*time.Microsecond, Outcome: history.Definite, Output: i})
	}

	var all []*history.Op
	for i := range ops {
		all = append(all, &ops[len(ops)-1-i])
	}

	part, last := truncateOps(all)
	if len(part) != maxKeyOps || part[0].Output != 0 || last != ops[len(ops)-1].Return {
		t.Fatalf("%d operations from %v to %s", len(part), part[0].Output, last)
	}

	for i, op := range part {
		if want := i >= maxKeyOps-1; (op.Outcome == history.Unknown) != want {
			t.Errorf("operation %d is %s", i, op.Outcome)
		}
	}

	if ops[maxKeyOps-1].Outcome != history.Definite {
		t.Error("the history itself was changed")
	}
}

// The responses of a real node are linearizable, for two algorithms.
func TestARealNodeIsLinearizable(t *testing.T) {
	h := history.New()
	runOne(t, func(ctx context.Context, c *client.Client) {
		var running sync.WaitGroup
		for i := range 6 {
			running.Go(func() {
				w := &caller{h: h, c: c, name: fmt.Sprint("p", i), rng: rand.New(rand.NewPCG(2, uint64(i)))}
				for range 250 {
					q := sdklimits.Request{Client: fmt.Sprint("client-", w.rng.IntN(5)), Resource: []string{"token", "fixed"}[w.rng.IntN(2)]}
					in := limits.Op{Kind: limits.KindCheck, Request: q}
					if w.rng.IntN(4) == 0 {
						in.Kind = limits.KindPeek
						w.do(ctx, in, func(ctx context.Context) (any, error) { return c.Limits().Peek(ctx, q) })
						continue
					}
					w.do(ctx, in, func(ctx context.Context) (any, error) { return c.Limits().Check(ctx, q) })
				}
			})
		}
		running.Wait()
	})

	for resource, rules := range map[string]fsmlimits.Params{
		"token": {Algorithm: fsmlimits.TokenBucket, Rate: 50, Window: 1000, Burst: 20},
		"fixed": {Algorithm: fsmlimits.FixedWindow, Rate: 500, Window: fsmlimits.Year.Window(), Calendar: fsmlimits.Year},
	} {
		s := byClient(rules)
		key := s.Key
		s.Key = func(op *history.Op) (string, bool) {
			k, ok := key(op)
			return k, ok && op.Input.(limits.Op).Request.Resource == resource
		}

		r := Porcupine(h.Ops(), s)
		if len(r.Violations) > 0 || r.Keys != 5 || r.Operations < 500 {
			t.Errorf("%s: %+v", resource, r)
		}
	}
}
