package files

import (
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// reasonRefused is the reason of a step that was skipped because its file was rejected. It is stored in rows, so it must not change.
const reasonRefused = "the file was refused"

// maxSteps limits the steps of a file. A space has fewer, but reruns can add the steps of all its later configurations.
const maxSteps = 16

// VerdictOf returns what a step of f has decided. step may be nil. A run that is unfinished or has failed decides nothing, so the
// verdict of the earlier runs applies.
func VerdictOf(f *state.File, step *state.Step) state.Verdict {
	switch {
	case step == nil:
		return state.Verdict_UNDECIDED
	case step.Name == pb.Scan:
		return scanVerdict(f.Scan)
	case step.State == pb.Rejected:
		return state.Verdict_REJECTED
	case step.State == pb.Done, step.State == pb.Skipped && skipPasses(f, step):
		return state.Verdict_PASSED
	}
	return step.PreviousVerdict
}

// skipPasses reports whether a skipped step has passed f. It has only if there was nothing to check: a built-in step that applies to
// the file's type is skipped because the worker lacks a tool or a decoder. A skip never overturns a rejection.
func skipPasses(f *state.File, step *state.Step) bool {
	isBuiltIn := step.Name == pb.Image || step.Name == pb.Video || step.Name == pb.Text
	if isBuiltIn && StepApplies(step.Name, f.ContentType) {
		return false
	}
	return !wasCutShort(step) && step.PreviousVerdict != state.Verdict_REJECTED
}

// StepApplies reports whether a step applies to a content type.
func StepApplies(step, contentType string) bool {
	switch step {
	case pb.Image, pb.Video:
		return strings.HasPrefix(contentType, step+"/")
	case pb.Text:
		return strings.HasPrefix(contentType, "text/") || contentType == "application/pdf"
	}
	return true
}

func scanVerdict(scan string) state.Verdict {
	switch scan {
	case pb.Clean:
		return state.Verdict_PASSED
	case pb.Infected:
		return state.Verdict_REJECTED
	}
	return state.Verdict_UNDECIDED
}

// HasRejected reports whether a step has rejected f. step may be nil.
func HasRejected(f *state.File, step *state.Step) bool {
	return VerdictOf(f, step) == state.Verdict_REJECTED
}

// isRejectedByOther reports whether f was rejected by anything but the given step, which may be nil.
func isRejectedByOther(f *state.File, step *state.Step) bool {
	return StateOf(f) == pb.Refused && !HasRejected(f, step)
}

// delaysReady reports whether a step keeps f in the state processing.
func delaysReady(f *state.File, step *state.Step) bool {
	if step.Required && VerdictOf(f, step) != state.Verdict_PASSED {
		return true
	}
	return isUnfinished(step) && step.Name != pb.Digest
}

// skipOpenSteps ends the unfinished steps of a rejected file.
func skipOpenSteps(f *state.File) {
	for _, step := range f.Steps {
		if isUnfinished(step) {
			step.State = pb.Skipped
			step.Reason = reasonRefused
		}
	}
}

// wasCutShort reports whether skipOpenSteps has ended a step.
func wasCutShort(step *state.Step) bool {
	return step.State == pb.Skipped && step.Reason == reasonRefused
}

// liftRejection resumes the processing of a file after a rerun has overturned its rejection.
func liftRejection(tx *fsm.Tx, f *state.File) {
	f.Reason = ""
	for _, step := range f.Steps {
		if wasCutShort(step) {
			startRun(f, step)
		}
	}
	wakeLeader(tx, f)
}

// startRun resets a step for a new run, which invalidates the reports of all earlier runs.
func startRun(f *state.File, step *state.Step) {
	step.PreviousVerdict = VerdictOf(f, step)
	step.Run++
	step.State = pb.Waiting
	step.Reason = ""
	step.Task = ""
	step.Abandoned = false
}

// rerun starts a new run of a step, and adds the step if the file lacks it.
func rerun(tx *fsm.Tx, req *state.Rerun) (*state.File, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}

	step := StepOf(f, req.Step.Name)
	switch {
	case !IsComplete(f):
		return nil, fsm.Errorf(fsm.Conflict, "the upload of the file is incomplete or was rejected")
	case isRejectedByOther(f, step):
		return nil, fsm.Errorf(fsm.Conflict, "another step has rejected the file: run that step again first")
	case req.Step.Name == pb.Digest && len(f.Sha256) > 0:
		return nil, fsm.Errorf(fsm.Conflict, "the digest of the file is already known")
	case step == nil && len(f.Steps) >= maxSteps:
		return nil, fsm.Errorf(fsm.Conflict, "the file already has the maximum of %d steps", maxSteps)
	}

	return f, mutate(tx, f, func() {
		if step == nil {
			step = addStep(f, req.Step)
		}

		step.Required = req.Step.Required
		if isUnfinished(req.Step) {
			f.Announce = true // the webhook may have been added after the upload
			startRun(f, step)
			wakeLeader(tx, f)
		}
	})
}

// addStep adds a step that f did not get at its upload, and returns it.
func addStep(f *state.File, step *state.Step) *state.Step {
	f.Steps = append(f.Steps, step)

	// The file counted as unscanned so far. If that changed, serve_unscanned would stop serving it until its turn came.
	if step.Name == pb.Scan {
		f.Scan = pb.Unscanned
	}
	return step
}
