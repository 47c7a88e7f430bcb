package files

import (
	"net/http"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// unsettledCacheAge is how long a cache may keep a public file that a step may still reject.
const unsettledCacheAge = time.Minute

// errVerificationPending is returned for a file that waits for a required step or for the verification of its digest. The client
// should retry.
var errVerificationPending = forbidden("the file waits for its scan, another required step or the check of its digest: try again in a moment")

func forbidden(reason string) error {
	return &store.RejectedError{Status: http.StatusForbidden, Reason: reason}
}

// checkServable returns an error if the file's content and its derived files must not be served. Every download must call it.
func checkServable(f *state.File, settings *pb.FileSpace) error {
	switch {
	case machine.StateOf(f) == pb.Uploading:
		return &store.RejectedError{Status: http.StatusConflict, Reason: "the upload of the file is not complete"}
	case machine.StateOf(f) == pb.Refused:
		return forbidden("the file was rejected") // without the reason, which a moderator may have written: anyone with a link sees this
	case !machine.IsVerified(f):
		return errVerificationPending
	}

	for _, name := range requiredSteps(f, settings) {
		step := machine.StepOf(f, name)
		switch {
		case machine.VerdictOf(f, step) == state.Verdict_PASSED:
		case name == pb.Scan && settings.GetServeUnscanned() && scanOf(f) != pb.Waiting:
		case isPending(step):
			return errVerificationPending
		case name == pb.Scan:
			return forbidden("the file was not scanned, and its space lacks serve_unscanned")
		default:
			return forbidden("the file has not passed the required step " + name + ": run the step again")
		}
	}
	return nil
}

// requiredSteps returns the names of the steps that a file must pass: those that its space requires now, and those that were required
// when they started. The latter keep a node with an outdated view of the space from serving a new file early.
func requiredSteps(f *state.File, settings *pb.FileSpace) []string {
	names := slices.Clone(settings.RequiredSteps)
	if slices.Contains(settings.Steps, pb.Scan) {
		names = append(names, pb.Scan)
	}

	for _, step := range f.Steps {
		if step.Required || step.Name == pb.Scan {
			names = append(names, step.Name)
		}
	}
	return names
}

// isPending reports whether a step, which may be nil, has yet to report the result of its current run.
func isPending(step *state.Step) bool {
	return step.GetState() == pb.Waiting || step.GetState() == pb.Running
}

// isSettled reports whether no verdict on a servable file is outstanding.
func isSettled(f *state.File, settings *pb.FileSpace) bool {
	// The task of an abandoned step can be retried. The digest of a servable file has nothing left to be compared with.
	mayReject := func(step *state.Step) bool { return step.Name != pb.Digest && (isPending(step) || step.Abandoned) }
	isUndecided := func(name string) bool { return machine.VerdictOf(f, machine.StepOf(f, name)) != state.Verdict_PASSED }
	return !slices.ContainsFunc(f.Steps, mayReject) && !slices.ContainsFunc(requiredSteps(f, settings), isUndecided)
}

// mayInspect reports whether the client may download a file that checkServable rejects. Admins may, so that workers can process the
// file. An admin must opt in with ?unscanned=true if a step has rejected the file, or if the request has no credential, because every
// client is an admin when authentication is off.
func mayInspect(r *http.Request, f *state.File) bool {
	p := access.From(r.Context())
	optedIn := r.URL.Query().Get("unscanned") == "true"
	if !machine.IsComplete(f) || !p.May(serve.Admin, Area, f.Space) {
		return false
	}
	return optedIn || (p.HasCredential() && machine.StateOf(f) != pb.Refused)
}
