package queues

import (
	"errors"
	"slices"
	"strconv"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func (q *queue) jobKey(id uint64) string { return q.scope + strconv.FormatUint(id, 10) }

// actionOf returns the action of a job, or nil if it is unknown.
func actionOf(c *state.StartJob) action {
	switch c.Action {
	case state.Job_RETRY:
		return (*queue).retry
	case state.Job_CANCEL:
		return (*queue).cancel
	case state.Job_DELETE:
		return (*queue).delete
	}
	return nil
}

// startJob takes the first step of a job. Sweeps take the others, so they need no caller.
func startJob(tx *fsm.Tx, c *state.StartJob) (*state.Job, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	switch c.Filter, err = checkFilter(c.Filter); {
	case err != nil:
		return nil, err
	case actionOf(c) == nil:
		return nil, fsm.Errorf(fsm.Invalid, "unknown action %d", c.Action)
	case len(c.Ids) > maxSteps:
		return nil, fsm.Errorf(fsm.Invalid, "a job can name at most %d tasks", maxSteps)
	case len(q.Jobs) >= MaxJobs:
		return nil, fsm.Errorf(fsm.Exhausted, "the queue has %d jobs in progress: wait for one or stop it", MaxJobs)
	}
	if err := q.advance(); err != nil {
		return nil, err
	}
	last, err := editCounters(tx, q.slot)
	if err != nil {
		return nil, err
	}
	last.Job++
	j := &state.Job{Id: last.Job, Request: c, Last: taskID(last.Task, q.slot), Total: total(q.Depth, c.Filter.State), StartedAt: q.now}
	if len(c.Ids) == 0 {
		return j, q.stepJob(j, maxSteps)
	}
	slices.Sort(c.Ids)
	ids := slices.Compact(c.Ids)
	j.Total, c.Ids = uint32(len(ids)), nil
	return j, q.runJob(j, ids, false)
}

// continueJob takes a step of the job whose turn it is, if there is one.
func (q *queue) continueJob(steps int) error {
	if len(q.Jobs) == 0 {
		return nil
	}
	j, err := q.job(q.Jobs[0])
	if err != nil {
		return err
	}
	q.Jobs = q.Jobs[1:]
	return q.stepJob(j, steps)
}

func (q *queue) stepJob(j *state.Job, steps int) error {
	ids, err := q.idsAfter(j.Request.Filter.State, j.After, steps+1)
	if err != nil {
		return err
	}
	n, _ := slices.BinarySearch(ids, j.Last+1)
	return q.runJob(j, ids[:min(n, steps)], n > steps)
}

// runJob applies a job to tasks and stores it. If there are more tasks, the job gets in line for another step.
func (q *queue) runJob(j *state.Job, ids []uint64, more bool) error {
	if err := preload(q.r, tasks, ids, taskGap); err != nil {
		return err
	}
	for _, id := range ids {
		if err := q.examine(j, id); err != nil {
			return err
		}
		if j.Changed > 0 && j.Changed == j.Request.Limit {
			more = false
			break
		}
	}
	if more {
		q.Jobs = append(q.Jobs, j.Id)
		q.sweepBy(q.now)
		q.save()
	} else {
		j.FinishedAt = q.now
	}
	jobs.Put(q.tx, q.jobKey(j.Id), j)
	return nil
}

func (q *queue) examine(j *state.Job, id uint64) error {
	j.After = id
	j.Examined++
	if uint16(id) != q.slot {
		return nil
	}
	c := j.Request
	t, err := tasks.Borrow(q.r, idKey(id))
	if t == nil || t.Queue != q.Name || !matches(c.Filter, t) {
		return err
	}
	if (c.Action == state.Job_CANCEL && t.State == state.State_CANCELLED) || (c.Action == state.Job_RETRY && t.State == state.State_READY) {
		return nil // the action would succeed without a change
	}
	err = actionOf(c)(q, t, c.By)
	if _, refused := errors.AsType[*fsm.Error](err); refused {
		j.Refused++
		return nil
	}
	j.Changed++
	return err
}

// job returns a copy of a job.
func (q *queue) job(id uint64) (*state.Job, error) {
	j, err := jobs.Get(q.r, q.jobKey(id))
	if j == nil && err == nil {
		err = fsm.Errorf(fsm.NotFound, "job %d not found", id)
	}
	return j, err
}

func getJob(v *fsm.View, c *state.JobRef) (*state.Job, error) {
	q, err := openQueue(v, c.Queue)
	if err != nil {
		return nil, err
	}
	return q.job(c.Id)
}

func stopJob(tx *fsm.Tx, c *state.JobRef) (*state.Job, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	j, err := q.job(c.Id)
	if err != nil || j.FinishedAt != 0 {
		return j, err
	}
	j.FinishedAt, j.Stopped = q.now, true
	jobs.Put(tx, q.jobKey(j.Id), j)
	q.Jobs = slices.DeleteFunc(q.Jobs, func(id uint64) bool { return id == j.Id })
	q.save()
	return j, nil
}
