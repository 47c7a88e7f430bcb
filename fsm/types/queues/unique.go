package queues

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// windows has a row for each task that was purged at the end of its retention while its unique_window was still running. The row
// lets a client free the unique key by deleting the task by its id.
var windows = message.Table[state.Window, *state.Window]{Prefix: 'h', ExpiresAt: func(w *state.Window) fsm.Time { // by idKey
	return fsm.Time(w.HeldUntil)
}}

// checkUnique returns an error if a unique key is taken.
func (q *queue) checkUnique(key string) error {
	holder, taken, err := q.holderOf(key, q.now)
	if taken {
		return duplicate(holder)
	}
	return err
}

// holderOf returns the task that holds a unique key at the given time. The empty key is never taken.
func (q *queue) holderOf(key string, at int64) (holder uint64, taken bool, _ error) {
	if key == "" || inject.On(inject.IgnoreUniqueKey) {
		return 0, false, nil
	}

	// A holder that is older than the queue belonged to a deleted queue of the same name. Its row remains until its window ends.
	u, err := uniques.GetNoCopy(q.r, q.scope+key)
	if u.GetHolder() > q.CreatedAfter && (u.HeldUntil == 0 || at < u.HeldUntil) {
		return u.Holder, true, nil
	}
	return 0, false, err
}

// updateUnique takes or frees the unique key of a task after a transition. A completed task keeps its key until its unique_window
// ends, even if the task is purged before that.
func (q *queue) updateUnique(t *state.Task, from state.State, event state.Transition_Event) error {
	if t.UniqueKey == "" {
		return nil
	}

	if event == state.Transition_PURGED {
		if q.atRulesLevel() && from == state.State_COMPLETED && q.now < t.UniqueUntil {
			windows.Put(q.tx, idKey(t.Id), &state.Window{Queue: q.Name, UniqueKey: t.UniqueKey, HeldUntil: t.UniqueUntil})
		}
		return nil
	}

	key := q.scope + t.UniqueKey
	if unfinished(t.State) {
		if !unfinished(from) {
			uniques.PutNoCopy(q.tx, key, &state.Unique{Holder: t.Id})
		}
		return nil
	}

	u, err := uniques.GetNoCopy(q.r, key)
	switch {
	case u.GetHolder() != t.Id:
	case t.State == state.State_COMPLETED && q.now < t.UniqueUntil:
		uniques.Put(q.tx, key, &state.Unique{Holder: t.Id, HeldUntil: t.UniqueUntil})
	default:
		uniques.Delete(q.tx, key)
		q.guardKey(t)
	}
	return err
}

// A task that is cancelled or replaced while it runs frees its unique key at once, so that a new task is not rejected. Its worker may
// still be running, however, so it leaves a guard, and the key's next holder waits until the lease has ended.

// guardRow returns the key of a guard in the table of unique keys. Neither a unique key nor an SQS deduplication id contains a zero
// byte, so it collides with neither; see dedupKey.
func (q *queue) guardRow(uniqueKey string) string { return q.scope + "\x00\x00" + uniqueKey }

// guardKey leaves a guard if t, which is giving up its unique key, is still leased. t must be stored by the same command.
func (q *queue) guardKey(t *state.Task) {
	if leased(t) && q.atMessagesLevel() {
		t.GuardedKey = t.UniqueKey
		uniques.PutNoCopy(q.tx, q.guardRow(t.GuardedKey), &state.Unique{Holder: t.Id})
	}
}

// keyIsGuarded reports whether an earlier holder of t's unique key may still be running.
func (q *queue) keyIsGuarded(t *state.Task) (bool, error) {
	if t.UniqueKey == "" {
		return false, nil
	}
	guard, err := uniques.GetNoCopy(q.r, q.guardRow(t.UniqueKey))
	return guard != nil, err
}

// liftGuard removes the guard of a task whose lease has ended, and unblocks the key's current holder.
func (q *queue) liftGuard(t *state.Task) error {
	key := t.GuardedKey
	if key == "" || leased(t) {
		return nil
	}

	t.GuardedKey = ""
	uniques.Delete(q.tx, q.guardRow(key))

	holder, taken, err := q.holderOf(key, q.now)
	if !taken {
		return err
	}

	next, err := tasks.GetNoCopy(q.r, idKey(holder))
	if next.GetState() != state.State_WAITING || next.Blocked {
		return err
	}
	return q.place(next, change{event: state.Transition_UNBLOCKED})
}

// deleteWindow frees the unique key of a purged task. It reports whether the task still held one.
func deleteWindow(tx *fsm.Tx, req *state.TaskRef) (bool, error) {
	w, err := windows.Get(tx, idKey(req.Id))
	if w == nil || (req.Queue != "" && req.Queue != w.Queue) || !pattern.Allows(req.Within, w.Queue) {
		return false, err
	}

	q, err := openQueue(tx, w.Queue)
	if err != nil {
		return false, err
	}

	u, err := uniques.GetNoCopy(tx, q.scope+w.UniqueKey)
	if u.GetHolder() == req.Id {
		uniques.Delete(tx, q.scope+w.UniqueKey)
	}

	windows.Delete(tx, idKey(req.Id))
	return true, err
}
