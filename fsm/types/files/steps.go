package files

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// The leader uses exponential backoff when it polls the queue tasks of processing steps and when it retries webhook events. The
// delay is a quarter of the time since the upload finished or the event occurred, clamped to these bounds in milliseconds.
const minCheckDelay, maxCheckDelay = 2000, 5 * 60 * 1000

// EventPrefix is the prefix of the fsm.Event that notifies the leader that a file has pending work. The file id follows it.
const EventPrefix = "f"

// isUnfinished reports whether a processing step has no result yet.
func isUnfinished(s *state.Step) bool { return s.State == pb.Waiting || s.State == pb.Running }

// StepOf returns f's processing step with the given name, or nil.
func StepOf(f *state.File, name string) *state.Step {
	i := slices.IndexFunc(f.Steps, func(s *state.Step) bool { return s.Name == name })
	if i < 0 {
		return nil
	}
	return f.Steps[i]
}

// DueSteps returns the unfinished steps that may run now, each of which needs a queue task. Steps wait for the first result of the
// virus scan, except for the digest step, which only hashes the content and does not parse it.
func DueSteps(f *state.File) (due []*state.Step) {
	scan := StepOf(f, pb.Scan)
	isScanning := scan != nil && isUnfinished(scan) && f.Scan == ""
	for _, s := range f.Steps {
		mayRun := !isScanning || s == scan || s.Name == pb.Digest
		if isUnfinished(s) && mayRun {
			due = append(due, s)
		}
	}
	return due
}

// wakeLeader adds a file to the leader's outbox and notifies the leader. Incrementing the revision prevents an OpChecked that is
// already in flight from removing the file from the outbox before the leader has seen the new work.
func wakeLeader(tx *fsm.Tx, f *state.File) {
	f.Todo = true
	f.CheckAt = 0
	f.Revision++
	outbox.PutNoCopy(tx, string(f.Id), &state.Empty{})
	tx.Emit(append([]byte(EventPrefix), f.Id...))
}

// queueWebhook sets the file's pending webhook event, replacing any earlier one. The leader drops the event if the space has no webhook.
func queueWebhook(tx *fsm.Tx, f *state.File, event string) {
	f.Notice = event
	f.NoticeSince = int64(tx.Now())
	if tx.Level() >= ReviewLevel {
		f.NoticeCount++
	}
	wakeLeader(tx, f)
}

// announceState queues the webhook event, if any, for the state that a file has just entered.
func announceState(tx *fsm.Tx, f *state.File) {
	isUpload := f.Kind == state.Kind_WHOLE && f.Phase != state.Phase_DELETED
	switch current := StateOf(f); {
	case current == pb.Ready && f.Announce:
		queueWebhook(tx, f, pb.EventReady)
	case current == pb.Refused && isUpload && tx.Level() >= ReviewLevel:
		// If the rejection is lifted, file.ready must follow, even if the webhook was added after the upload.
		f.Announce = true
		queueWebhook(tx, f, pb.EventRefused)
	}
}

// report stores the result of a step. The first result of a run wins, with one exception: a worker's result replaces the failure that
// the leader recorded for an abandoned task, so that an operator can retry the task.
func report(tx *fsm.Tx, req *state.Report) (*state.File, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}

	step := StepOf(f, req.Step.Name)
	switch {
	case step == nil:
		return nil, fsm.Errorf(fsm.NotFound, "the file has no step %+q", req.Step.Name)
	case req.Step.Run != step.Run:
		return nil, fsm.Errorf(fsm.Conflict, "the report is for run %d, but the step is in run %d: send the run from the task's payload", req.Step.Run, step.Run)
	case inject.On(inject.ReplaceResult):
	case !isUnfinished(step) && (!step.Abandoned || req.Step.Abandoned || isRejectedByOther(f, step)):
		return f, nil
	case isUnfinished(step) && !slices.Contains(DueSteps(f), step):
		return nil, fsm.Errorf(fsm.Conflict, "the step must wait for the scan")
	}

	words := wordsAfter(f, step, req)
	if len(words) > maxWords {
		return nil, fsm.Errorf(fsm.Invalid, "with the words of other steps, the file would have more than %d", maxWords)
	}

	if digestMismatch(f.ExpectedSha256, req.Sha256) {
		if err := reject(tx, f, ReasonDigest); err != nil {
			return nil, err
		}
	}

	return f, mutate(tx, f, func() {
		hadRejected := HasRejected(f, step)
		storeResult(f, step, req)
		f.Words = words
		if tx.Level() >= ReviewLevel && replacesFindings(req) {
			step.Words = req.Words
		}

		if step.Name == pb.Scan {
			wakeLeader(tx, f) // the other steps are due now
		}

		switch {
		case StateOf(f) == pb.Refused:
			skipOpenSteps(f)
		case hadRejected:
			liftRejection(tx, f)
		}
	})
}

// replacesFindings reports whether a report replaces the metadata and the words of its step. A rerun that has not examined the file
// leaves them in place.
func replacesFindings(req *state.Report) bool {
	return req.Step.Run == 0 || (req.Step.State != pb.Failed && req.Step.State != pb.Skipped)
}

// wordsAfter returns the sorted words of f after a report for one of its steps.
func wordsAfter(f *state.File, step *state.Step, req *state.Report) []string {
	if !replacesFindings(req) {
		return f.Words
	}

	words := slices.DeleteFunc(slices.Clone(f.Words), func(word string) bool { return slices.Contains(step.Words, word) })
	for _, other := range f.Steps {
		if other != step {
			words = append(words, other.Words...)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(append(words, req.Words...))))
}

// storeResult copies a report to its step, and to the fields of the file that depend on it.
func storeResult(f *state.File, step *state.Step, req *state.Report) {
	step.State = req.Step.State
	step.Reason = req.Step.Reason
	step.Abandoned = req.Step.Abandoned

	if replacesFindings(req) {
		step.Metadata = req.Step.Metadata
	}

	switch {
	case step.Name == pb.Digest:
		f.Sha256 = req.Sha256
	case step.Name == pb.Scan && (req.Scan != pb.Unscanned || step.PreviousVerdict == state.Verdict_UNDECIDED):
		f.Scan = req.Scan
	}

	switch {
	case req.Scan == pb.Infected:
		f.Reason = "the scan has found " + step.Reason
	case step.State == pb.Rejected:
		f.Reason = "the step " + step.Name + " has rejected it"
		if step.Reason != "" {
			f.Reason += ": " + step.Reason
		}
	}
}

// IsVerified reports whether a file's digest matches the one supplied by the uploader. It is true if none was supplied.
func IsVerified(f *state.File) bool {
	return len(f.ExpectedSha256) == 0 || slices.Equal(f.ExpectedSha256, f.Sha256)
}

// recordLeaderWork records the work that the leader has done for a file: the tasks it enqueued, and the webhook event it delivered or dropped.
func recordLeaderWork(tx *fsm.Tx, req *state.Checked) (*state.Empty, error) {
	f, err := files.GetNoCopy(tx, string(req.File))
	if err != nil || f == nil {
		return &state.Empty{}, err
	}

	for _, started := range req.Started {
		if s := StepOf(f, started.Name); s != nil && isUnfinished(s) && s.Run == started.Run {
			s.State = pb.Running
			s.Task = started.Task
		}
	}

	// If the file has changed during the delivery, its pending event may be a newer one of the same type.
	mayBeNewer := tx.Level() >= ReviewLevel && req.Revision != f.Revision
	if req.Noticed == f.Notice && !mayBeNewer {
		before := tallyOf(f)
		f.Notice = ""
		if err := updateUsage(tx, f.Space, before, tallyOf(f)); err != nil {
			return nil, err
		}
	}

	// Remove the file from the outbox, unless more work has arrived since the leader read it.
	if req.Revision == f.Revision {
		f.Todo = false
		outbox.Delete(tx, string(f.Id))
		if f.Notice != "" || slices.ContainsFunc(f.Steps, isUnfinished) {
			now := int64(tx.Now())
			age := now - max(f.FinishedAt, f.NoticeSince)
			f.CheckAt = now + min(max(age/4, minCheckDelay), maxCheckDelay)
		}
	}

	save(tx, f)
	return &state.Empty{}, nil
}

// TodoPageSize is the maximum number of ids that OpTodo returns.
const TodoPageSize = 1000

// listOutbox returns a page of the leader's outbox. after holds the last id of the previous page, or is empty.
func listOutbox(v *fsm.View, after *state.Ids) (*state.Ids, error) {
	found := &state.Ids{}
	err := outbox.Each(v, string(slices.Concat(after.Ids...)), func(id string, _ *state.Empty) bool {
		found.Ids = append(found.Ids, []byte(id))
		return len(found.Ids) < TodoPageSize
	})
	return found, err
}
