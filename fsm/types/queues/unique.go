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

	u, err := uniques.GetNoCopy(q.r, q.scope+key)
	if u != nil && (u.HeldUntil == 0 || at < u.HeldUntil) {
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
	}
	return err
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
