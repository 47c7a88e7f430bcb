package queues

import (
	"cmp"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// The operations of the beanstalk protocol. Unless noted, they are BeanstalkChange → BeanstalkResult.
const (
	OpBeanstalkPut        = 50 // BeanstalkPut → BeanstalkResult
	OpBeanstalkReserveJob = 51
	OpBeanstalkDelete     = 52
	OpBeanstalkRelease    = 53
	OpBeanstalkBury       = 54
	OpBeanstalkTouch      = 55
	OpBeanstalkAbandon    = 56
	OpBeanstalkKickJob    = 57
	OpBeanstalkKick       = 58 // BeanstalkKick → BeanstalkKicked
	OpBeanstalkPause      = 59 // BeanstalkPause → Empty

	OpBeanstalkPeek = 90 // BeanstalkPeek → BeanstalkView
	OpBeanstalkList = 91 // BeanstalkList → BeanstalkTubes
)

// byBeanstalk is the actor that a task's timeline shows for beanstalk commands that need no lease.
const byBeanstalk = "beanstalk"

func beanstalkOps() []fsm.Op {
	return []fsm.Op{
		message.Command(OpBeanstalkPut, "beanstalk_put", beanstalkPut).Bulk(),
		message.Command(OpBeanstalkReserveJob, "beanstalk_reserve_job", beanstalkCommand(beanstalkReserve)).Essential(),
		message.Command(OpBeanstalkDelete, "beanstalk_delete", beanstalkCommand(beanstalkDelete)).Essential(),
		message.Command(OpBeanstalkRelease, "beanstalk_release", beanstalkCommand(beanstalkRelease)).Essential(),
		message.Command(OpBeanstalkBury, "beanstalk_bury", beanstalkCommand(beanstalkBury)).Essential(),
		message.Command(OpBeanstalkTouch, "beanstalk_touch", beanstalkCommand(beanstalkTouch)).Essential(),
		message.Command(OpBeanstalkAbandon, "beanstalk_abandon", beanstalkCommand(beanstalkAbandon)).Essential(),
		message.Command(OpBeanstalkKickJob, "beanstalk_kick_job", beanstalkCommand(beanstalkKickJob)),
		message.Command(OpBeanstalkKick, "beanstalk_kick", beanstalkKick),
		message.Command(OpBeanstalkPause, "beanstalk_pause", beanstalkPause).Essential(),
		message.Query(OpBeanstalkPeek, "beanstalk_peek", beanstalkPeek),
		message.Scan(OpBeanstalkList, "beanstalk_list", beanstalkList).WholeShard(),
	}
}

func beanstalkPut(tx *fsm.Tx, req *state.BeanstalkPut) (*state.BeanstalkResult, error) {
	task := &state.NewTask{Payload: req.Body, Priority: req.Priority, DelayMs: req.Delay, TtrMs: req.Ttr}
	r, err := enqueue(tx, &state.Enqueue{Queue: req.Tube, Tasks: []*state.NewTask{task}, By: byBeanstalk})
	return &state.BeanstalkResult{Id: r.GetId()}, err
}

// beanstalkCommand returns a command that applies f to the task that the request identifies. The result describes the task's lease, if it
// has a valid one afterwards.
func beanstalkCommand(f func(*queue, *state.Task, *state.BeanstalkChange) error) func(*fsm.Tx, *state.BeanstalkChange) (*state.BeanstalkResult, error) {
	return func(tx *fsm.Tx, req *state.BeanstalkChange) (*state.BeanstalkResult, error) {
		q, t, err := openTask(tx, req.Id, req.Tube)
		if err != nil {
			return nil, err
		}

		if err := f(q, t, req); err != nil {
			return nil, err
		}
		if !q.hasValidLease(t) {
			return &state.BeanstalkResult{}, nil
		}
		return &state.BeanstalkResult{Id: t.Id, Fence: t.Fence, Expires: t.Lease.ExpiresAt}, nil
	}
}

// errWrongState returns the error for any rejected single-task command, because the beanstalk protocol cannot carry a reason.
func errWrongState() error { return fsm.Errorf(fsm.NotFound, "the command does not apply to the job") }

// isBeanstalkJob reports whether a task was created by a beanstalk put. Such a task has no group, unique key, labels or dependencies.
func isBeanstalkJob(t *state.Task) bool { return t.TtrMs > 0 }

func (q *queue) reservedBy(t *state.Task, req *state.BeanstalkChange) bool {
	return t.State == state.State_RUNNING && t.Fence == req.Fence && q.hasValidLease(t)
}

func tokenFor(t *state.Task) *state.Token {
	return &state.Token{Id: t.Id, Fence: t.Fence, Secret: t.Lease.Secret}
}

func kickable(t *state.Task) bool {
	s := beanstalkState(t)
	return s == state.BeanstalkJob_BURIED || s == state.BeanstalkJob_DELAYED
}

func beanstalkReserve(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	ready := t.State == state.State_READY && len(t.Requires) == 0 && !q.expiresBy(t, q.now)
	eligible := ready || (isBeanstalkJob(t) && kickable(t))
	if typ := q.findType(t.Type); !eligible || remainingLeases(q.Settings.GetMaxRunning(), q.Leases) == 0 || remainingLeases(typ.MaxRunning, typ.Leases) == 0 {
		return errWrongState()
	}

	if fits, err := q.keyBelowLimit(t); !fits || err != nil {
		return cmp.Or(err, errWrongState())
	}

	_, err := q.grant(t, &state.LeaseTasks{Worker: req.Worker, Secret: req.Secret})
	return err
}

// beanstalkDelete deletes a task. If the client has reserved the task, it is completed first, so that its dependents can run,
// and is then deleted only if it was created by a beanstalk put.
func beanstalkDelete(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	switch {
	case q.reservedBy(t, req):
		if _, err := complete(q.tx, &state.Complete{Token: tokenFor(t)}); err != nil || !isBeanstalkJob(t) {
			return err
		}
	case q.hasValidLease(t), beanstalkState(t) == state.BeanstalkJob_NONE:
		return errWrongState()
	case req.Fence != 0 && !isBeanstalkJob(t): // a late completion must not discard the task
		return errWrongState()
	}
	return q.delete(t, byBeanstalk)
}

func beanstalkRelease(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	if !q.reservedBy(t, req) {
		return errWrongState()
	}
	_, err := release(q.tx, &state.Release{Token: tokenFor(t), DelayMs: req.Delay, Priority: &req.Priority})
	return err
}

func beanstalkBury(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	if !q.reservedBy(t, req) {
		return errWrongState()
	}
	return q.failAttempt(t, true, 0, change{event: state.Transition_BURIED, by: t.Lease.Worker, edit: func() { t.Priority = req.Priority }})
}

func beanstalkTouch(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	if !q.reservedBy(t, req) {
		return errWrongState()
	}
	_, err := extend(q.tx, &state.Extend{Token: tokenFor(t)})
	return err
}

// beanstalkAbandon ends a lease whose connection has closed. Unlike beanstalkRelease, it does not increment the task's Releases.
func beanstalkAbandon(q *queue, t *state.Task, req *state.BeanstalkChange) error {
	switch {
	case t.Fence != req.Fence || !q.hasValidLease(t):
		return errWrongState()
	case t.State == state.State_CANCELLED:
		return q.endCancelled(t)
	case req.Disconnected: // count the disconnect as a failed attempt, because the job itself may be crashing its workers
		t.Disconnects++
		last := t.MaxAttempts == 0 && t.Disconnects >= cmp.Or(q.Settings.GetMaxAttempts(), DefaultMaxAttempts)
		return q.failAttempt(t, last, 0, change{event: state.Transition_RELEASED, by: t.Lease.Worker, err: storedDisconnect})
	}
	return q.place(t, change{event: state.Transition_RELEASED, by: t.Lease.Worker, edit: func() { t.RunAt = q.now }})
}

func beanstalkKickJob(q *queue, t *state.Task, _ *state.BeanstalkChange) error {
	if !kickable(t) {
		return errWrongState()
	}

	err := q.retry(t, byBeanstalk)
	if errors.As(err, new(*fsm.Error)) {
		return errWrongState()
	}
	return err
}

// beanstalkKick makes up to req.Bound buried or delayed tasks ready, and examines at most maxSteps tasks.
// It skips a task if its unique key is taken or its deadline has passed.
func beanstalkKick(tx *fsm.Tx, req *state.BeanstalkKick) (*state.BeanstalkKicked, error) {
	q, err := openQueue(tx, req.Tube)
	if err != nil {
		return nil, err
	}

	if err := q.advance(); err != nil {
		return nil, err
	}

	resp := &state.BeanstalkKicked{State: state.BeanstalkJob_DELAYED, Left: q.delayedJobs()}
	set := setDelayed

	if dead := q.Depth[state.State_DEAD]; req.State == state.BeanstalkJob_BURIED || (req.State == state.BeanstalkJob_NONE && dead > 0) {
		resp.State = state.BeanstalkJob_BURIED
		resp.Left = dead
		set = setDead
	}

	keys, err := q.set(set).From(q.r, ordered.Key{}, maxSteps)
	if err != nil {
		return nil, err
	}

	for i := 0; i < len(keys) && resp.Kicked < req.Bound; i++ {
		t, err := q.task(keys[i].ID)
		if err == nil && q.atRulesLevel() && t.ExpiresAt != 0 && t.ExpiresAt <= q.now {
			continue
		}
		if err == nil {
			err = q.retry(t, byBeanstalk)
		}

		if err == nil {
			resp.Kicked++
			resp.Left--
		} else if !errors.As(err, new(*fsm.Error)) {
			return nil, err
		}
	}

	return resp, nil
}

// beanstalkPause pauses a tube for the requested delay. A delay of 0 resumes the tube, but is still counted as a pause in its
// statistics.
func beanstalkPause(tx *fsm.Tx, req *state.BeanstalkPause) (*state.Empty, error) {
	r, err := pause(tx, &state.Pause{Queue: req.Tube, Paused: true, LengthMs: req.Delay})
	if err != nil || req.Delay > 0 {
		return r, err
	}
	return pause(tx, &state.Pause{Queue: req.Tube})
}

func beanstalkState(t *state.Task) state.BeanstalkJob_State {
	switch t.GetState() {
	case state.State_READY:
		return state.BeanstalkJob_READY
	case state.State_SCHEDULED, state.State_RETRYING:
		return state.BeanstalkJob_DELAYED
	case state.State_RUNNING:
		return state.BeanstalkJob_RESERVED
	case state.State_DEAD:
		return state.BeanstalkJob_BURIED
	}
	return state.BeanstalkJob_NONE
}

func (q *queue) delayedJobs() uint32 {
	return q.Depth[state.State_SCHEDULED] + q.Depth[state.State_RETRYING]
}

func (q *queue) tube() *state.BeanstalkTube {
	tube := &state.BeanstalkTube{
		Name: q.Name, Urgent: uint64(q.Urgent), Ready: uint64(q.Depth[state.State_READY]), Delayed: uint64(q.delayedJobs()),
		Reserved: uint64(q.Depth[state.State_RUNNING]), Buried: uint64(q.Depth[state.State_DEAD]),
		Total: q.Totals.Enqueued, Deletes: q.Totals.Deleted, Timeouts: q.Totals.LeasesExpired, Pauses: q.Totals.Paused,
	}

	if q.now < q.PausedUntil {
		tube.Pause = q.PauseMs
		tube.PauseLeft = q.PausedUntil - q.now
	}
	return tube
}

// firstIn returns the first task in the given beanstalk state, or nil. It ignores pauses and all concurrency limits except
// max_running_per_key.
func (q *queue) firstIn(s state.BeanstalkJob_State) (*state.Task, error) {
	var first ordered.Key
	var err error
	consider := func(k ordered.Key, found bool, failure error) {
		if found && (first.ID == 0 || k.Compare(first) < 0) {
			first = k
		}
		err = cmp.Or(err, failure)
	}

	switch s {
	case state.BeanstalkJob_DELAYED:
		consider(q.set(setDelayed).First(q.r))
	case state.BeanstalkJob_BURIED:
		consider(q.set(setDead).First(q.r))
	case state.BeanstalkJob_READY:
		for _, typ := range q.Types {
			lane := findLane(typ, nil)
			if lane.GetReady() > lane.GetKeyed() {
				consider(q.laneSet(typ, lane).First(q.r))
			}
			if lane.GetKeyed() > lane.GetHeld() {
				consider(q.firstKeyedTask(typ, lane))
			}
		}
	}

	if err != nil || first.ID == 0 {
		return nil, err
	}
	return q.task(first.ID)
}

func beanstalkPeek(v *fsm.View, req *state.BeanstalkPeek) (_ *state.BeanstalkView, err error) {
	var q *queue
	var t *state.Task

	if req.Tube == "" {
		q, t, err = openTask(v, req.Id, "")
	} else if q, err = openQueue(v, req.Tube); err == nil {
		t, err = q.firstIn(req.State)
	}

	if err != nil {
		return nil, err
	}

	due, err := q.nextDue()
	resp := &state.BeanstalkView{Tube: q.tube(), Overdue: due != 0 && due <= q.now}
	if err != nil || beanstalkState(t) == state.BeanstalkJob_NONE {
		return resp, err
	}

	resp.Job = &state.BeanstalkJob{
		Id: t.Id, State: beanstalkState(t), Priority: t.Priority, Created: t.CreatedAt, Age: q.now - t.CreatedAt,
		Delay: t.DelayMs, Ttr: cmp.Or(t.TtrMs, DefaultLeaseMs),
		Reserves: t.Fence % fenceStride, Timeouts: t.Timeouts, Releases: t.Releases, Buries: t.Buries, Kicks: t.Kicks,
	}

	if t.State != state.State_DEAD {
		resp.Job.TimeLeft = max(cmp.Or(t.Lease.GetExpiresAt(), t.RunAt)-q.now, 0)
	}
	if !req.WithBody {
		return resp, nil
	}

	body, err := bodyOf(v, t)
	resp.Job.Body = body.GetPayload()
	return resp, err
}

// tubesPerPage is the maximum number of tubes that one beanstalkList query returns.
const tubesPerPage = 256

func beanstalkList(v *fsm.View, req *state.BeanstalkList) (*state.BeanstalkTubes, error) {
	resp := &state.BeanstalkTubes{}
	err := queueRows.Each(v, string(req.After), func(key string, row *state.Queue) bool {
		q := queue{Queue: row, now: int64(v.Now())}
		if resp.Tubes = append(resp.Tubes, q.tube()); len(resp.Tubes) == tubesPerPage {
			resp.Next = []byte(key)
		}
		return resp.Next == nil
	})
	return resp, err
}
