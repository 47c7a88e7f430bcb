package queues

import (
	"errors"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// A job is a bulk operation that retries, cancels or deletes a queue's tasks. It works in steps of at most maxSteps tasks, so that no
// log entry takes long to apply. The running jobs of a queue are served round-robin, in the order of queue.Jobs.

func (q *queue) jobKey(id uint64) string { return q.scope + strconv.FormatUint(id, 10) }

// actionOf returns what a job does to each task, or nil if the action is unknown.
func actionOf(request *state.StartJob) action {
	switch request.Action {
	case state.Job_RETRY:
		return (*queue).retry
	case state.Job_CANCEL:
		return (*queue).cancel
	case state.Job_DELETE:
		return (*queue).delete
	}
	return nil
}

// checkJob returns an error if the queue cannot start a job.
func (q *queue) checkJob(request *state.StartJob) error {
	switch {
	case actionOf(request) == nil:
		return fsm.Errorf(fsm.Invalid, "unknown action %d", request.Action)
	case len(request.Ids) > maxSteps: // explicitly listed tasks are all examined in the first step
		return fsm.Errorf(fsm.Invalid, "a job can name at most %d tasks", maxSteps)
	case len(q.Jobs) >= MaxJobs:
		return fsm.Errorf(fsm.Exhausted, "the queue has %d jobs in progress: wait for one or stop it", MaxJobs)
	}
	return nil
}

// startJob runs the first step of a job. Sweeps run the remaining steps in the background.
func (q *queue) startJob(request *state.StartJob) (*state.Job, error) {
	filter, err := checkFilter(request.Filter)
	if err != nil {
		return nil, err
	}

	if err := q.checkJob(request); err != nil {
		return nil, err
	}

	// Overdue timers run first, so that the filter sees each task in the state that it has now.
	if err := q.advance(); err != nil {
		return nil, err
	}

	issued, err := editCounters(q.tx, q.slot)
	if err != nil {
		return nil, err
	}

	issued.Job++
	stored := proto.CloneOf(request)
	stored.Filter = filter
	stored.Ids = nil // no later step needs them

	job := &state.Job{
		Id:      issued.Job,
		Request: stored,
		// The job stops at the task that is newest now, so that it terminates even if the queue keeps growing.
		Last:      taskID(issued.Task, q.slot),
		Total:     total(q.Depth, filter.State),
		StartedAt: q.now,
	}

	if isPurge(stored) && len(request.Ids) == 0 && q.exists && q.atMessagesLevel() {
		q.PurgedThrough = job.Last
		q.save()
	}

	if len(request.Ids) == 0 {
		return job, q.stepJob(job, maxSteps)
	}

	ids := slices.Compact(slices.Sorted(slices.Values(request.Ids)))
	job.Total = uint32(len(ids))
	return job, q.runJob(job, ids, false)
}

// isPurge reports whether a job deletes every task that it examines.
func isPurge(request *state.StartJob) bool {
	return request.Action == state.Job_DELETE && request.Filter.SizeVT() == 0 && request.Limit == 0
}

// continueJob runs one step of the next job in the rotation, if there is one.
func (q *queue) continueJob(steps int) error {
	if len(q.Jobs) == 0 {
		return nil
	}

	job, err := q.job(q.Jobs[0])
	if err != nil {
		return err
	}

	q.Jobs = q.Jobs[1:] // runJob appends the job again unless it ends
	return q.stepJob(job, steps)
}

// stepJob applies a job to its next tasks, at most steps of them.
func (q *queue) stepJob(job *state.Job, steps int) error {
	// Read one extra id to find out whether another step is needed.
	ids, err := q.idsAfter(job.Request.Filter.State, job.After, steps+1)
	if err != nil {
		return err
	}

	// Tasks that were enqueued after the job started are left alone.
	pending, _ := slices.BinarySearch(ids, job.Last+1)
	more := pending > steps
	return q.runJob(job, ids[:min(pending, steps)], more)
}

// runJob applies a job to tasks and stores the job. If more tasks remain, the job is queued for another step.
func (q *queue) runJob(job *state.Job, ids []uint64, more bool) error {
	if err := preload(q.r, tasks, ids, taskGap); err != nil {
		return err
	}

	limit := job.Request.Limit // 0 means none
	for _, id := range ids {
		if err := q.examine(job, id); err != nil {
			return err
		}
		if limit > 0 && job.Changed == limit {
			more = false
			break
		}
	}

	if more {
		q.Jobs = append(q.Jobs, job.Id)
		q.sweepBy(q.now) // the next sweep takes the next step
		q.save()
	} else {
		job.FinishedAt = q.now
	}

	jobs.Put(q.tx, q.jobKey(job.Id), job)
	return nil
}

// examine applies a job's action to one task if it matches the filter, and counts the outcome.
func (q *queue) examine(job *state.Job, id uint64) error {
	job.After = id
	job.Examined++

	// Clients can pass any id. The low 16 bits are its hash slot, and another slot may be in another shard.
	if uint16(id) != q.slot {
		return nil
	}

	task, err := tasks.GetNoCopy(q.r, idKey(id))
	if err != nil {
		return err
	}

	request := job.Request
	if task == nil || task.Queue != q.Name || task.NewerThanJob >= job.Id || !matches(request.Filter, task) {
		return nil
	}

	// These actions would succeed without changing the task, so they must not be counted in job.Changed.
	alreadyCancelled := request.Action == state.Job_CANCEL && task.State == state.State_CANCELLED && (!request.Force || !leased(task))
	alreadyReady := request.Action == state.Job_RETRY && task.State == state.State_READY
	if alreadyCancelled || alreadyReady {
		return nil
	}

	if request.Action == state.Job_RETRY && q.atRulesLevel() && q.retryOverridesClient(task, request.Filter) {
		job.Refused++
		return nil
	}

	act := actionOf(request)
	q.forced = request.Force
	err = act(q, task, request.By)
	q.forced = false

	// A task that rejects the action does not end the job. Any other error is a storage failure.
	if _, rejected := errors.AsType[*fsm.Error](err); rejected {
		job.Refused++
		return nil
	}

	if err != nil {
		return err
	}

	job.Changed++
	return nil
}

// retryOverridesClient reports whether a retry would undo a cancellation, a deadline or a start time that a client has set. A job
// retries such a task only if its filter explicitly selects the task's state, or EXPIRED if the deadline has passed.
func (q *queue) retryOverridesClient(t *state.Task, f *state.Filter) bool {
	late := t.ExpiresAt != 0 && t.ExpiresAt <= q.now
	postponed := t.State == state.State_RETRYING && t.RunAt == t.ChosenRunAt
	early := (t.State == state.State_SCHEDULED || t.State == state.State_WAITING || postponed) && t.RunAt > q.now
	return (late && f.State != state.State_EXPIRED) || ((early || t.State == state.State_CANCELLED) && f.State != t.State)
}

// job returns a copy of a job.
func (q *queue) job(id uint64) (*state.Job, error) {
	job, err := jobs.Get(q.r, q.jobKey(id))
	if err != nil {
		return nil, err
	}
	if job == nil {
		return nil, fsm.Errorf(fsm.NotFound, "job %d not found", id)
	}
	return job, nil
}

func getJob(q *queue, ref *state.JobRef) (*state.Job, error) {
	return q.job(ref.Id)
}

func stopJob(q *queue, ref *state.JobRef) (*state.Job, error) {
	job, err := q.job(ref.Id)
	if err != nil {
		return nil, err
	}
	if job.FinishedAt != 0 { // stopping is idempotent, and does not change how a job ended
		return job, nil
	}

	job.FinishedAt = q.now
	job.Stopped = true
	jobs.Put(q.tx, q.jobKey(job.Id), job)

	q.Jobs = slices.DeleteFunc(q.Jobs, func(id uint64) bool { return id == job.Id })
	if q.Deleting && len(q.Jobs) == 0 {
		q.abortDeletion()
	}

	q.save()
	return job, nil
}
