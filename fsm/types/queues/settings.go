package queues

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func (q *queue) retention() int64 {
	if ms := q.Settings.RetentionMs; ms != nil {
		return *ms
	}
	return DefaultRetentionMs
}

// fullSettings returns the settings with all fields set.
func (q *queue) fullSettings() *state.Settings {
	s := q.Settings
	return &state.Settings{
		MaxAttempts:     new(cmp.Or(s.GetMaxAttempts(), DefaultMaxAttempts)),
		Backoff:         fullBackoff(s.Backoff),
		TimeoutMs:       new(cmp.Or(s.GetTimeoutMs(), DefaultTimeoutMs)),
		MaxRunning:      new(s.GetMaxRunning()),
		RatePolicy:      new(s.GetRatePolicy()),
		RetentionMs:     new(q.retention()),
		DeadRetentionMs: new(s.GetDeadRetentionMs()),
	}
}

func configure(tx *fsm.Tx, c *state.Configure) (*state.Empty, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	added := 0
	for _, limit := range c.TypeLimits {
		if limit.MaxRunning > 0 && q.findType(limit.Type) == nil {
			added++
		}
	}
	if err := q.checkRoom(added); err != nil {
		return nil, err
	}
	for _, limit := range c.TypeLimits {
		typ := q.ensureType(limit.Type)
		typ.MaxRunning = limit.MaxRunning
		q.prune(typ)
	}
	if s, old := c.Settings, q.Settings; s != nil {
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
		}
	}
	if c.DefaultQuota {
		q.Settings.MaxTasks, q.Settings.MaxBytes = nil, nil
	}
	q.wake()
	return &state.Empty{}, q.planSweep()
}

func pause(tx *fsm.Tx, c *state.Pause) (*state.Empty, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil || (!q.exists && !c.Paused) {
		return &state.Empty{}, err
	}
	if c.Type == "" {
		q.Paused, q.PausedUntil, q.PauseMs, q.Restored = c.Paused, 0, 0, false
		if c.Paused && c.LengthMs > 0 {
			q.PausedUntil, q.PauseMs = q.now+c.LengthMs, c.LengthMs
		}
	} else {
		if c.Paused && q.findType(c.Type) == nil {
			if err := q.checkRoom(1); err != nil {
				return nil, err
			}
		}
		typ := q.ensureType(c.Type)
		typ.Paused = c.Paused
		q.prune(typ)
	}
	if c.Paused {
		q.Totals.Paused++
	}
	q.wake()
	return &state.Empty{}, q.planSweep()
}

func deleteQueue(tx *fsm.Tx, c *state.QueueRef) (*state.Empty, error) {
	q, err := openQueue(tx, c.Queue)
	if err != nil {
		return nil, err
	}
	if n := total(q.Depth, state.State_NONE); n > 0 {
		return nil, fsm.Errorf(fsm.Conflict, "cannot delete the queue: it has %d tasks, finished ones included; delete them first", n)
	}
	if q.Settings.MaxTasks != nil || q.Settings.MaxBytes != nil { // or a tenant could lift its quota
		return nil, fsm.Errorf(fsm.Conflict, "cannot delete the queue: it has a quota of its own; an admin of all queues must set default_quota first")
	}
	for len(q.Jobs) > 0 { // without tasks, each ends in one step
		if err := q.continueJob(maxSteps); err != nil {
			return nil, err
		}
	}
	queueRows.Delete(tx, q.key())
	return &state.Empty{}, nil
}
