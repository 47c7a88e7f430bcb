package queues

import (
	"cmp"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// The bits of Task.Inherited, which records the settings that a task took from its queue. The values are stored.
const (
	inheritsAttempts = 1 << iota
	inheritsTimeout
	inheritsInitial
	inheritsMultiplier
	inheritsMax
	inheritsJitter
)

// inheritedBy returns the Task.Inherited bits for the settings that n leaves unset, and so inherits from its queue.
func inheritedBy(n *state.NewTask) (bits uint32) {
	b, isJob := cmp.Or(n.Backoff, &state.Backoff{}), n.TtrMs != 0 // beanstalk jobs have no attempt limit and no timeout
	for i, absent := range [...]bool{n.MaxAttempts == 0 && !isJob, n.TimeoutMs == 0 && !isJob, b.InitialMs == nil, b.Multiplier == nil, b.MaxMs == nil, b.Jitter == nil} {
		if absent {
			bits |= 1 << i
		}
	}
	return bits
}

// refreshInherited replaces the inherited settings of a retried task with the queue's current ones, because the old settings may
// be why the task failed.
func (q *queue) refreshInherited(t *state.Task) {
	if t.Inherited&inheritsAttempts != 0 {
		t.MaxAttempts = cmp.Or(q.Settings.GetMaxAttempts(), DefaultMaxAttempts)
	}
	if t.Inherited&inheritsTimeout != 0 {
		t.TimeoutMs = cmp.Or(q.Settings.GetTimeoutMs(), DefaultTimeoutMs)
	}
	if t.Inherited == 0 || (t.Backoff == nil && q.Settings.Backoff == nil) {
		return
	}

	old := cmp.Or(t.Backoff, &state.Backoff{})
	t.Backoff = mergeBackoff(&state.Backoff{
		InitialMs: unlessInherited(t, inheritsInitial, old.InitialMs), Multiplier: unlessInherited(t, inheritsMultiplier, old.Multiplier),
		MaxMs: unlessInherited(t, inheritsMax, old.MaxMs), Jitter: unlessInherited(t, inheritsJitter, old.Jitter),
	}, q.Settings.Backoff)
}

// unlessInherited returns the value of a setting, or nil if the task has inherited it.
func unlessInherited[T any](t *state.Task, bit uint32, value *T) *T {
	if t.Inherited&bit != 0 {
		return nil
	}
	return value
}
