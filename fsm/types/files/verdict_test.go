package files

import (
	"math/rand/v2"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// stepModel is the reference model of one required step.
type stepModel struct {
	run     uint32
	isOpen  bool
	verdict string // the last conclusive result: done, rejected, or "" for none
}

func modelState(steps map[string]*stepModel) string {
	current := pb.Ready
	for _, step := range steps {
		if step.verdict == pb.Rejected {
			return pb.Refused
		}
		if step.isOpen || step.verdict == "" {
			current = pb.Processing
		}
	}
	return current
}

// A file is ready only if the last conclusive result of each required step has passed it. Reports of earlier runs never count.
func TestRandomReportsAndRerunsAgreeWithModel(t *testing.T) {
	names := []string{"a", "b"}
	for seed := range uint64(20) {
		w := newTestCluster(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		ref := &state.Ref{File: idOf("file")}
		newStep := func(name string) *state.Step { return &state.Step{Name: name, State: pb.Waiting, Required: true} }

		ending := &state.Ending{Steps: []*state.Step{newStep("a"), newStep("b")}, Lifetime: Day}
		do[state.File](w, OpCreate, &state.Create{File: &state.File{Id: ref.File, Space: "s"}, Ending: ending})
		model := map[string]*stepModel{"a": {isOpen: true}, "b": {isOpen: true}}

		for round := range 40 {
			i := rng.IntN(2)
			step, other := model[names[i]], model[names[1-i]]
			isSuspended := other.verdict == pb.Rejected

			if rng.IntN(3) == 0 {
				_, _ = try[state.File](w, OpRerun, &state.Rerun{Ref: ref, Step: newStep(names[i])})
				if !isSuspended {
					step.run++
					step.isOpen = true
				}
			} else {
				result := []string{pb.Done, pb.Failed, pb.Rejected}[rng.IntN(3)]
				run := step.run - min(step.run, rng.Uint32N(2))
				_, _ = try[state.File](w, OpReport, &state.Report{Ref: ref, Step: &state.Step{Name: names[i], State: result, Run: run}})

				if step.isOpen && run == step.run && !isSuspended {
					if step.verdict == pb.Rejected && result == pb.Done && other.isOpen {
						other.run++
					}
					if result != pb.Failed {
						step.verdict = result
					}
					step.isOpen = false
				}
			}

			if got, want := StateOf(do[state.File](w, OpFile, ref)), modelState(model); got != want {
				t.Fatalf("seed %d, round %d: got the state %s, want %s", seed, round, got, want)
			}
		}

		if rows := w.passDays(DaysKept + 1); rows != 0 {
			t.Fatalf("seed %d: %d rows are left:\n%s", seed, rows, w.Cluster[0].Dump())
		}
	}
}

func TestRejectionSendsEventOnlyFromReviewLevel(t *testing.T) {
	for level, want := range map[int]string{ReviewLevel - 1: "", ReviewLevel: pb.EventRefused} {
		w := newTestCluster(t)
		w.Cluster[0].Level = level
		ref := &state.Ref{File: idOf("file")}
		w.create(ref.File, 1)
		do[state.Appended](w, OpAppend, &state.Append{File: ref.File, Refusal: "its type"})

		// The event outlives the file.
		do[state.Empty](w, OpChecked, &state.Checked{File: ref.File, Revision: 1})
		do[state.Empty](w, OpDelete, ref)
		if got := do[state.Appended](w, OpRow, ref).File.GetNotice(); got != want {
			t.Errorf("level %d: got the event %q, want %q", level, got, want)
		}
	}
}

func TestRerunSendsEventThatAnEarlierDeliveryCannotClear(t *testing.T) {
	w := newTestCluster(t)
	ref := &state.Ref{File: idOf("file")}
	do[state.File](w, OpCreate, &state.Create{File: &state.File{Id: ref.File, Space: "s"}, Ending: &state.Ending{}})
	runStep := func(run uint32) *state.File {
		do[state.File](w, OpRerun, &state.Rerun{Ref: ref, Step: &state.Step{Name: "a", State: pb.Waiting}})
		return do[state.File](w, OpReport, &state.Report{Ref: ref, Step: &state.Step{Name: "a", State: pb.Done, Run: run}})
	}

	delivered := runStep(1)
	runStep(2)
	do[state.Empty](w, OpChecked, &state.Checked{File: ref.File, Revision: delivered.Revision, Noticed: delivered.Notice})
	if got := do[state.File](w, OpFile, ref).Notice; got != pb.EventReady {
		t.Errorf("got the event %q, want %q", got, pb.EventReady)
	}
}
