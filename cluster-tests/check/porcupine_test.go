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

// samplingByClient configures porcupine to check each client's counter as a separate key.
func samplingByClient(rules fsmlimits.Params) Sampling {
	return Sampling{LinearizabilitySpec: models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(limits.Op)
			return in.Request.Client, ok
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			return limits.Sequence(rules), limits.CanCheckSequence(rules, ops)
		},
	}}
}

func TestPorcupineAcceptsCorrectHistory(t *testing.T) {
	w := mixedOutcomeWorld(t)
	r := Porcupine(w.ops[:len(w.ops)-1], samplingByClient(testLimit))
	if len(r.Violations) > 0 || r.Keys != 3 || r.Operations != len(w.ops)-1 || r.Skipped != 0 {
		t.Errorf("Porcupine() = %+v, want no violations, 3 keys and every operation checked", r)
	}

	// The last operation was decided without a shard, so its key cannot be checked.
	if r := Porcupine(w.ops, samplingByClient(testLimit)); r.Skipped != 1 || len(r.Violations) > 0 {
		t.Errorf("Porcupine() = %+v, want 1 skipped key and no violations", r)
	}
}

// If the first operations on a rate-limit counter have an unknown outcome, their shard time is unknown too. The model assigns
// them to the rate-limit window of the first operation that got a response.
func TestPorcupineAllowsLeadingUnknownOutcomes(t *testing.T) {
	w := mixedOutcomeWorld(t)
	lost := []*history.Op{w.check("new"), w.check("new")}
	w.check("new")

	for _, op := range lost {
		op.Outcome = history.Unknown
		op.Output = nil
		op.Return = time.Hour
	}

	ops := w.ops[len(w.ops)-3:]
	if r := Porcupine(ops, samplingByClient(testLimit)); len(r.Violations) > 0 || r.Operations != 3 {
		t.Errorf("Porcupine() = %+v, want 3 operations and no violations", r)
	}

	// Without one of the lost operations, the response shows more tokens used than there are operations to explain them.
	if r := Porcupine(ops[1:], samplingByClient(testLimit)); len(r.Violations) != 1 {
		t.Errorf("Porcupine() = %+v, want 1 violation", r)
	}
}

// Porcupine must find violations from the results alone, so the test overwrites the log positions in the traces.
func TestPorcupineFindsViolations(t *testing.T) {
	for name, corrupt := range map[string]func(w *world){
		"a token granted twice": func(w *world) { w.ops[5].Output = w.ops[1].Output },
		"a stale response":      func(w *world) { w.ops[11].Output = w.ops[3].Output },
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
			w := mixedOutcomeWorld(t)
			corrupt(w)

			for i := range w.ops {
				w.ops[i].Trace.Index = uint64(i)
			}

			s := samplingByClient(testLimit)
			s.Dir = filepath.Join(t.TempDir(), "artefacts")
			requireViolations(t, Porcupine(w.ops, s).Violations, "linearizability")
			if files, err := filepath.Glob(filepath.Join(s.Dir, "*.html")); err != nil || len(files) != 1 {
				t.Errorf("visualizations = %v, %v; want 1 file", files, err)
			}
		})
	}
}

// Checking stops at the operation that StopAt selects. Later operations, and those that overlap it, are counted as unchecked.
func TestPorcupineCountsUncheckedOperations(t *testing.T) {
	w := mixedOutcomeWorld(t)
	ops := w.ops[:len(w.ops)-1]
	s := samplingByClient(testLimit)
	if r := Porcupine(ops, s); r.UncheckedOps != 0 || r.CheckCoverage() != nil {
		t.Errorf("Porcupine() = %+v, coverage error %v; want every operation checked", r, r.CheckCoverage())
	}

	s.StopAt = func(op *history.Op) bool { return op == &ops[9] } // the fifth operation on b
	r := Porcupine(ops, s)
	if judged := len(ops) - r.UncheckedOps; r.Operations != judged || r.CheckCoverage() == nil || len(r.Violations) > 0 {
		t.Errorf("Porcupine() with StopAt = %+v, coverage error %v; want the rest counted as unchecked, an error and no violations", r, r.CheckCoverage())
	}

	var keyOps []*history.Op
	for i := range ops {
		if k, _ := s.Key(&ops[i]); k == "b" {
			keyOps = append(keyOps, &ops[i])
		}
	}

	at := slices.Index(keyOps, &ops[9])
	if part := prefixBefore(keyOps, s.StopAt); len(part) != at {
		t.Errorf("prefixBefore() returned %d operations, want %d", len(part), at)
	}

	keyOps[at-1].Return = ops[9].Call // still running when ops[9] begins
	if part := prefixBefore(keyOps, s.StopAt); len(part) != at-1 {
		t.Errorf("prefixBefore() with an overlapping operation returned %d operations, want %d - 1", len(part), at)
	}
}

// A response that omits an applicable limit is a violation, however the operations are ordered.
func TestPorcupineDetectsResponseThatIgnoresLimit(t *testing.T) {
	w := mixedOutcomeWorld(t)
	w.ops = w.ops[:len(w.ops)-1]
	w.ops[4].Output = sdklimits.Decision{Allowed: true}
	if r := Porcupine(w.ops, samplingByClient(testLimit)); r.Skipped != 1 || r.UncheckedOps == 0 {
		t.Errorf("Porcupine() = %+v, want 1 skipped key while it is unknown whether a limit applies", r)
	}

	w.markLimited()
	requireViolations(t, Porcupine(w.ops, samplingByClient(testLimit)).Violations, KindLinearizability)
}

// A check that does not finish is a violation, not a success.
func TestPorcupineReportsTimeoutAsViolation(t *testing.T) {
	w := mixedOutcomeWorld(t)
	s := samplingByClient(testLimit)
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

	requireViolations(t, Porcupine(w.ops, s).Violations, "linearizability")
}

func TestPorcupineWritesVisualizationOnRequest(t *testing.T) {
	w := mixedOutcomeWorld(t)
	s := samplingByClient(testLimit)
	s.Dir = t.TempDir()
	s.Draw = true
	s.Keys = 2

	if r := Porcupine(w.ops[:len(w.ops)-1], s); r.Keys != 2 || len(r.Violations) > 0 {
		t.Errorf("Porcupine() = %+v, want 2 keys and no violations", r)
	}

	if _, err := os.Stat(filepath.Join(s.Dir, "linearizability-b.html")); err != nil {
		t.Error(err)
	}
}

// An operation that overlaps one that truncateOps removed may have seen its effect, so its outcome must be treated as unknown.
func TestTruncateOpsMarksOverlappingOperationsUnknown(t *testing.T) {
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
		t.Fatalf("truncateOps() = %d operations, first output %v, last return %s; want maxKeyOps, 0 and the history's last return", len(part), part[0].Output, last)
	}

	for i, op := range part {
		if want := i >= maxKeyOps-1; (op.Outcome == history.Unknown) != want {
			t.Errorf("operation %d has outcome %s, want unknown only for the last one", i, op.Outcome)
		}
	}

	if ops[maxKeyOps-1].Outcome != history.Definite {
		t.Error("truncateOps() modified the original history")
	}
}

// The responses of a real node are linearizable, for two algorithms.
func TestRealNodeIsLinearizable(t *testing.T) {
	h := history.New()
	runOnSingleNode(t, func(ctx context.Context, c *client.Client) {
		var running sync.WaitGroup
		for i := range 6 {
			running.Go(func() {
				w := &limitsClient{history: h, client: c, name: fmt.Sprint("p", i), rng: rand.New(rand.NewPCG(2, uint64(i)))}
				for range 250 {
					req := sdklimits.Request{Client: fmt.Sprint("client-", w.rng.IntN(5)), Resource: []string{"token", "fixed"}[w.rng.IntN(2)]}
					in := limits.Op{Kind: limits.KindCheck, Request: req}
					if w.rng.IntN(4) == 0 {
						in.Kind = limits.KindPeek
						w.do(ctx, in, func(ctx context.Context) (any, error) { return c.Limits().Peek(ctx, req) })
						continue
					}
					w.do(ctx, in, func(ctx context.Context) (any, error) { return c.Limits().Check(ctx, req) })
				}
			})
		}
		running.Wait()
	})

	for resource, rules := range map[string]fsmlimits.Params{
		"token": {Algorithm: fsmlimits.TokenBucket, Rate: 50, Window: 1000, Burst: 20},
		"fixed": {Algorithm: fsmlimits.FixedWindow, Rate: 500, Window: fsmlimits.Year.Window(), Calendar: fsmlimits.Year},
	} {
		s := samplingByClient(rules)
		key := s.Key
		s.Key = func(op *history.Op) (string, bool) {
			k, ok := key(op)
			return k, ok && op.Input.(limits.Op).Request.Resource == resource
		}

		r := Porcupine(h.Ops(), s)
		if len(r.Violations) > 0 || r.Keys != 5 || r.Operations < 500 {
			t.Errorf("%s: Porcupine() = %+v, want no violations, 5 keys and at least 500 operations", resource, r)
		}
	}
}
