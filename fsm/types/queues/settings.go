package queues

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func (q *queue) retention() int64 {
	if ms := q.Settings.RetentionMs; ms != nil {
		return *ms
	}
	return DefaultRetentionMs
}

// fullSettings returns the queue's settings, with defaults filled in for unset fields.
func (q *queue) fullSettings() *state.Settings {
	s := q.Settings
	full := &state.Settings{
		MaxAttempts:     new(cmp.Or(s.GetMaxAttempts(), DefaultMaxAttempts)),
		Backoff:         fullBackoff(s.Backoff),
		TimeoutMs:       new(cmp.Or(s.GetTimeoutMs(), DefaultTimeoutMs)),
		MaxRunning:      new(s.GetMaxRunning()),
		RatePolicy:      new(s.GetRatePolicy()),
		RetentionMs:     new(q.retention()),
		DeadRetentionMs: new(s.GetDeadRetentionMs()),
		// The remaining fields get no default and stay unset, because older nodes do not know them.
		MaxRunningPerKey: s.MaxRunningPerKey,
	}

	if s.Sqs != nil {
		full.Sqs = fullSQSSettings(s.Sqs)
	}
	return full
}

func configure(q *queue, req *state.Configure) (*state.Empty, error) {
	added := 0
	for _, limit := range req.TypeLimits {
		if limit.MaxRunning > 0 && q.findType(limit.Type) == nil {
			added++
		}
	}

	if err := q.checkLaneLimit(added); err != nil {
		return nil, err
	}

	if err := q.changeTags(req.Tags, req.RemoveTags); err != nil {
		return nil, err
	}

	for _, limit := range req.TypeLimits {
		typ := q.ensureType(limit.Type)
		typ.MaxRunning = limit.MaxRunning
		q.prune(typ)
	}

	if s, old := req.Settings, q.Settings; s != nil {
		q.Settings = &state.Settings{
			MaxAttempts:     cmp.Or(s.MaxAttempts, old.MaxAttempts),
			Backoff:         mergeBackoff(s.Backoff, old.Backoff),
			TimeoutMs:       cmp.Or(s.TimeoutMs, old.TimeoutMs),
			MaxRunning:      cmp.Or(s.MaxRunning, old.MaxRunning),
			RatePolicy:      cmp.Or(s.RatePolicy, old.RatePolicy),
			RetentionMs:     cmp.Or(s.RetentionMs, old.RetentionMs),
			DeadRetentionMs: cmp.Or(s.DeadRetentionMs, old.DeadRetentionMs),
			MaxTasks:        cmp.Or(s.MaxTasks, old.MaxTasks),
			MaxBytes:        cmp.Or(s.MaxBytes, old.MaxBytes),

			MaxRunningPerKey: cmp.Or(s.MaxRunningPerKey, old.MaxRunningPerKey),
			Sqs:              q.changedSQSSettings(s.Sqs, req.KeepSqs),
		}
		if q.Settings.GetMaxRunningPerKey() != old.GetMaxRunningPerKey() {
			q.RecheckFrom = &state.LeasePosition{}
		}
		if s.Sqs.GetRetention() != 0 && q.atMessagesLevel() {
			q.ConvertFrom = &state.LeasePosition{}
		}
	}

	if req.DefaultQuota {
		q.Settings.MaxTasks = nil
		q.Settings.MaxBytes = nil
	}

	q.Deleting = false
	if err := q.recheckKeys(maxSteps); err != nil {
		return nil, err
	}
	if err := q.convertDeadlines(maxSteps); err != nil {
		return nil, err
	}

	q.wake()
	return &state.Empty{}, q.planSweep()
}

// changeTags removes the tags whose keys are in remove, and then adds or replaces those in set. If the queue would have more than
// MaxTags, it changes nothing and returns an fsm.Invalid error.
func (q *queue) changeTags(set []*state.Pair, remove []string) error {
	if len(set)+len(remove) == 0 {
		return nil
	}

	old, err := tagRows.GetNoCopy(q.tx, q.key())
	if err != nil {
		return err
	}

	tags := slices.DeleteFunc(slices.Clone(old.GetPairs()), func(tag *state.Pair) bool {
		return slices.Contains(remove, tag.Key) || slices.ContainsFunc(set, func(p *state.Pair) bool { return p.Key == tag.Key })
	})
	tags = append(tags, set...)
	slices.SortStableFunc(tags, func(a, b *state.Pair) int { return cmp.Compare(a.Key, b.Key) })

	switch {
	case len(tags) > MaxTags:
		return fsm.Errorf(fsm.Invalid, "the queue would have %d tags, the maximum is %d", len(tags), MaxTags)
	case len(tags) > 0:
		tagRows.Put(q.tx, q.key(), &state.Tags{Pairs: tags})
	case old != nil:
		tagRows.Delete(q.tx, q.key())
	}
	return nil
}

// deleteRows deletes an empty queue and its tags.
func (q *queue) deleteRows() {
	queueRows.Delete(q.tx, q.key())
	if q.tx.Level() >= fsm.MessagesLevel {
		tagRows.Delete(q.tx, q.key())
	}
}

func pause(tx *fsm.Tx, req *state.Pause) (*state.Empty, error) {
	q, err := openQueue(tx, req.Queue)
	if err != nil || (!q.exists && !req.Paused) {
		return &state.Empty{}, err
	}

	if req.Type == "" {
		q.Paused = req.Paused
		q.PausedUntil = 0
		q.PauseMs = 0
		q.Restored = false

		if req.Paused && req.LengthMs > 0 {
			q.PausedUntil = q.now + req.LengthMs
			q.PauseMs = req.LengthMs
		}
	} else {
		if req.Paused && q.findType(req.Type) == nil {
			if err := q.checkLaneLimit(1); err != nil {
				return nil, err
			}
		}

		typ := q.ensureType(req.Type)
		typ.Paused = req.Paused
		q.prune(typ)
	}

	if req.Paused {
		q.Totals.Paused++
	}

	q.wake()
	return &state.Empty{}, q.planSweep()
}

func deleteQueue(q *queue, _ *state.QueueRef) (*state.Empty, error) {
	if n := total(q.Depth, state.State_NONE); n > 0 {
		return nil, fsm.Errorf(fsm.Conflict, "cannot delete the queue: it has %d tasks, finished ones included; delete them first", n)
	}
	if err := q.checkNoOwnQuota(); err != nil {
		return nil, err
	}

	for len(q.Jobs) > 0 { // the queue has no tasks, so each job finishes in one step
		if err := q.continueJob(maxSteps); err != nil {
			return nil, err
		}
	}

	q.deleteRows()
	return &state.Empty{}, nil
}

// checkNoOwnQuota returns an error if the queue has its own quota. Otherwise a tenant could lift the quota by deleting the queue.
func (q *queue) checkNoOwnQuota() error {
	if q.Settings.MaxTasks != nil || q.Settings.MaxBytes != nil {
		return fsm.Errorf(fsm.Conflict, "cannot delete the queue: it has a quota of its own; an admin of all queues must set default_quota first")
	}
	return nil
}

// dropQueue starts a bulk job that deletes all tasks of a queue. The queue itself is deleted when the job finishes.
func dropQueue(q *queue, req *state.StartJob) (*state.Job, error) {
	if !q.exists {
		return &state.Job{}, nil
	}

	if err := q.checkNoOwnQuota(); err != nil {
		return nil, err
	}

	job, err := q.startJob(&state.StartJob{Queue: req.Queue, Action: state.Job_DELETE, By: req.By, Force: true})
	if err != nil {
		return nil, err
	}

	q.Deleting = true
	q.save()
	q.finishDeleting()
	return job, nil
}

// finishDeleting deletes a queue that dropQueue has emptied, and reports whether it did.
func (q *queue) finishDeleting() bool {
	if !q.Deleting || len(q.Jobs) > 0 {
		return false
	}

	if total(q.Depth, state.State_NONE) > 0 {
		q.abortDeletion()
		return false
	}

	q.deleteRows()
	return true
}

// abortDeletion aborts the deletion of the queue, so workers get its tasks again.
func (q *queue) abortDeletion() {
	q.Deleting = false
	q.wake()
}

// isGone reports whether the queue does not exist, or is being deleted.
func (q *queue) isGone() bool { return !q.exists || q.Deleting }
