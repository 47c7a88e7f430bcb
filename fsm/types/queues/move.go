package queues

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

const (
	// autoState is a pseudo-state for move that resolves to waiting, scheduled, retrying or ready, whichever applies to the task.
	autoState state.State = -1

	maxTimeline      = 32   // transitions kept in a task's timeline
	maxTimelineError = 256  // bytes of error text kept per transition
	urgentBelow      = 1024 // beanstalkd counts jobs with a lower priority value as urgent
	deadPositionBits = 16   // see Task.DeadPosition
)

func finished(s state.State) bool { return s >= state.State_COMPLETED }

func unfinished(s state.State) bool { return s != state.State_NONE && !finished(s) }

// stateName returns the name of a state in lower case. It avoids the Unicode tables, which change between Go versions.
func stateName(s state.State) string {
	name := []byte(s.String())
	for i, c := range name {
		if 'A' <= c && c <= 'Z' {
			name[i] = c - 'A' + 'a'
		}
	}
	return string(name)
}

// leased reports whether t has a lease that no command has ended yet. Unlike hasValidLease, it is also true for an expired lease.
func leased(t *state.Task) bool { return t.Lease.GetExpiresAt() != 0 }

// change describes the cause of a transition.
type change struct {
	event state.Transition_Event
	by    string
	err   string // replaces the task's error, unless it is empty
	// edit changes the task. Fields that affect the ordered sets or the queue's task counts may be changed only in edit.
	edit func()
}

// workerError returns the error that a worker has reported with the transition, or "".
func (c change) workerError() string {
	if c.event != state.Transition_FAILED {
		return ""
	}
	return c.err
}

// withCause returns the error of a task that ends for the given reason. It includes the task's last failure, which may be empty,
// so that filters still find the task by that.
func (q *queue) withCause(reason, lastFailure string) string {
	if lastFailure == "" || !q.atMessagesLevel() {
		return reason
	}
	return reason + "; its last error was: " + lastFailure
}

// place moves a task to the state that its dependencies, its group, its unique key and its RunAt imply.
func (q *queue) place(t *state.Task, c change) error { return q.move(t, autoState, c) }

// move changes the state of a task. A move from NONE stores a new task, and a move to NONE deletes it. move never rejects a
// transition: before a task becomes unfinished, the caller must check that its unique key is free. If the queue cannot add the
// task's lane, the task becomes dead instead.
func (q *queue) move(t *state.Task, to state.State, c change) error {
	from, published, before := t.State, publishedState(q.tx, t), entriesOf(t)
	wasLeased := leased(t)
	typ := q.typeOf(t)
	if t.ReplacedBy != 0 && (to == autoState || to == state.State_DEAD) { // another attempt could undo the work of the new task
		to = state.State_CANCELLED
		c.err = q.withCause(storedReplaced+strconv.FormatUint(t.ReplacedBy, 10), c.workerError())
	}

	q.convertDeadline(t)
	q.updateCounts(typ, t, -1)
	if t.Lane == noLane && to != state.State_NONE {
		if q.checkLane(t.Type, t.Requires) != nil {
			to = state.State_DEAD
			c.err = storedTooManyLanes
		} else {
			typ = q.ensureType(t.Type)
			t.Lane = ensureLane(typ, t.Requires).Number
		}
	}

	if c.edit != nil {
		c.edit()
	}

	if unfinished(to) {
		first, err := q.joinGroup(t)
		if err != nil {
			return err
		}
		if to == autoState {
			guarded, err := q.keyIsGuarded(t)
			if err != nil {
				return err
			}
			to = q.resolveAutoState(t, first && !guarded, c.event)
		}
	}

	q.setState(typ, t, to, c.event)
	q.restartRetention(t)
	q.updateCounts(typ, t, +1)
	q.addToTimeline(t, c)
	q.updateByteCount(t)
	q.recordStats(t, c.event)

	if err := q.store(t, before); err != nil {
		return err
	}
	if err := q.updateShare(t, from == state.State_READY, wasLeased); err != nil {
		return err
	}
	if !unfinished(to) {
		q.clearPosition(t)
	}
	if to == state.State_READY && leasable(laneOf(typ, t)) == 1 {
		q.wake()
	}
	if to == state.State_NONE && typ != nil {
		q.prune(typ)
	}

	if err := q.updateUnique(t, from, c.event); err != nil {
		return err
	}
	if err := q.updateLinks(t, from, published); err != nil {
		return err
	}
	if err := q.leaveGroup(t); err != nil {
		return err
	}
	return q.liftGuard(t)
}

// resolveAutoState returns the state that autoState stands for in a transition of t. hasTurn is false if an earlier task of its
// group, or with its unique key, holds it back.
func (q *queue) resolveAutoState(t *state.Task, hasTurn bool, event state.Transition_Event) state.State {
	switch {
	case t.Moving, t.Blocked && !inject.On(inject.SkipParents), !hasTurn && !inject.On(inject.SkipGroup):
		return state.State_WAITING
	case t.RunAt <= q.now, inject.On(inject.SkipDelay):
		return state.State_READY
	case event == state.Transition_FAILED, event == state.Transition_LEASE_EXPIRED:
		return state.State_RETRYING
	case event == state.Transition_UPDATED && t.State == state.State_RETRYING:
		return state.State_RETRYING
	}
	return state.State_SCHEDULED
}

// setState sets the state of a task and the fields that follow from it.
func (q *queue) setState(typ *state.TaskType, t *state.Task, to state.State, event state.Transition_Event) {
	// The worker of a cancelled task may still be running, so the task keeps its lease and continues to block its group.
	keepsLease := to == state.State_RUNNING || (t.State == state.State_RUNNING && event == state.Transition_CANCELLED)
	if leased(t) && !keepsLease {
		t.Lease.ExpiresAt = 0
		if remainingLeases(q.Settings.GetMaxRunning(), q.Leases) == 1 || remainingLeases(typ.MaxRunning, typ.Leases) == 1 {
			q.wake()
		}
	}

	keepsWaiting := t.State == state.State_READY && (event == state.Transition_UPDATED || event == state.Transition_REPLACED)
	if to == state.State_READY && event != state.Transition_DUE && !keepsWaiting {
		t.RunAt = q.now
	}
	if to == t.State {
		return
	}

	t.State = to
	t.FinishedAt = 0
	t.DeadPosition = 0
	t.Repairable = t.Repairable && to == state.State_SKIPPED

	if finished(to) {
		t.FinishedAt = q.now
	}

	if to == state.State_DEAD {
		q.LastDeadPosition = max(q.LastDeadPosition+1, uint64(q.now)<<deadPositionBits)
		t.DeadPosition = q.LastDeadPosition
		t.Buries++
		if t.FromSqs { // below fsm.MessagesLevel, the deadline stands for the retention period, which did not apply to dead tasks
			t.ExpiresAt = 0
		}
	}
}

// updateCounts adds a task to the task counts of its queue, type and lane, or subtracts it if sign is -1.
func (q *queue) updateCounts(typ *state.TaskType, t *state.Task, sign int) {
	if t.State == state.State_NONE {
		return
	}

	n := uint32(sign)
	q.Depth[t.State] += n
	if t.Lane == noLane {
		return
	}

	lane := laneOf(typ, t)
	typ.Depth[t.State] += n
	lane.Tasks += n
	if leased(t) {
		q.Leases += n
		typ.Leases += n
	}

	if t.State == state.State_READY {
		lane.Ready += n
		if t.FairnessKey != "" {
			lane.Keyed += n
		}

		q.ReadyByPriority[priorityIndex(t.Priority)] += n
		if t.Priority < urgentBelow {
			q.Urgent += n
		}
	}
}

// priorityIndex maps the API's priorities 1 to 10 to the indexes 0 to 9. Beanstalk priorities outside this range are clamped.
func priorityIndex(priority uint32) uint32 { return min(max(priority, 1), numPriorities) - 1 }

// addToTimeline appends a transition to the task's timeline. If the timeline is full, it drops the second oldest
// transition, so that the first is always kept.
func (q *queue) addToTimeline(t *state.Task, c change) {
	t.Error = cmp.Or(c.err, t.Error)
	if len(c.err) > maxTimelineError {
		end := maxTimelineError
		for end > 0 && !utf8.RuneStart(c.err[end]) {
			end--
		}
		c.err = strings.Clone(c.err[:end])
	}

	if len(t.Timeline) == maxTimeline {
		t.Timeline = slices.Delete(t.Timeline, 1, 2)
	}

	t.Timeline = append(t.Timeline, &state.Transition{At: q.now, Event: c.event, State: t.State, By: c.by, Attempt: Attempt(t), Error: c.err})
}

// Attempt returns the number of the running or completed attempt, and otherwise the number of attempts that are used up.
func Attempt(t *state.Task) uint32 {
	if t.State == state.State_RUNNING || t.State == state.State_COMPLETED {
		return t.Attempts + 1
	}
	return t.Attempts
}

// setEntry is the position of a task in an ordered set. The zero value means none.
type setEntry struct {
	kind setKind
	rank uint64
}

// key returns the key of t in the set. A task that was sent to the back of its queue has its position in place of its id in the
// sets that determine the order of leases.
func (e setEntry) key(t *state.Task) ordered.Key {
	if t.Position != 0 && (e.kind == setLane || e.kind == setKeyed) {
		return ordered.Key{Rank: e.rank, ID: t.Position}
	}
	return ordered.Key{Rank: e.rank, ID: t.Id}
}

// sendToBack orders a task behind all tasks that the queue has now, and ahead of later ones. The task must not be ready, and the
// caller must then call move.
func (q *queue) sendToBack(t *state.Task) error {
	position, err := nextID(q.tx, q.slot)
	if err != nil {
		return err
	}

	q.clearPosition(t)
	t.Position = position
	positions.PutNoCopy(q.tx, idKey(position), &state.Position{Task: t.Id})
	return nil
}

// clearPosition undoes sendToBack for a task that is not ready.
func (q *queue) clearPosition(t *state.Task) {
	if t.Position != 0 {
		positions.Delete(q.tx, idKey(t.Position))
		t.Position = 0
	}
}

// setEntries holds the positions of a task in up to four ordered sets, in this order: by state, by time, by priority and by
// expiry.
type setEntries [4]setEntry

func entriesOf(t *state.Task) (e setEntries) {
	e[0].kind = setKind(t.State)
	switch {
	case leased(t):
		e[1] = setEntry{setLeased, uint64(t.Lease.ExpiresAt)}
	case t.State == state.State_READY:
		e[1], e[2] = setEntry{setReady, uint64(t.RunAt)}, setEntry{setLane, uint64(t.Priority)}
		if t.FairnessKey != "" {
			e[2].kind = setKeyed
		}
	case t.State == state.State_SCHEDULED, t.State == state.State_RETRYING:
		e[1] = setEntry{setDelayed, uint64(t.RunAt)}
	case t.Outlived: // it has no timer until it is unpinned
	case t.State == state.State_DEAD:
		e[1] = setEntry{setDead, t.DeadPosition}
	case t.State == state.State_FAILED, t.Repairable:
		e[1] = setEntry{setFailed, uint64(max(t.FinishedAt, t.GraceEndsAt))}
	case finished(t.State) && t.BodyDropped:
		e[1] = setEntry{setBodiless, uint64(max(t.FinishedAt, t.GraceEndsAt))}
	case finished(t.State):
		e[1] = setEntry{setFinished, uint64(max(t.FinishedAt, t.GraceEndsAt))}
	}

	switch {
	case leased(t):
	case t.RetainedFrom != 0 && (unfinished(t.State) || t.State == state.State_DEAD):
		e[3] = setEntry{setRetained, uint64(t.RetainedFrom)}
	case t.ExpiresAt != 0 && unfinished(t.State):
		e[3] = setEntry{setExpiring, uint64(t.ExpiresAt)}
	}
	return e
}

// subsetName returns the suffix that selects t's set among the per-lane or per-key sets of e.kind, or "" for other kinds.
func (e setEntry) subsetName(t *state.Task) string {
	switch e.kind {
	case setLane:
		return laneName(t.Type, t.Lane)
	case setKeyed:
		return laneName(t.Type, t.Lane) + "\x00" + t.FairnessKey
	}
	return ""
}

// store writes or deletes the rows of a changed task, and updates its positions in the ordered sets.
func (q *queue) store(t *state.Task, before setEntries) error {
	q.save()
	if key := idKey(t.Id); t.State != state.State_NONE {
		tasks.PutNoCopy(q.tx, key, t)
	} else {
		tasks.Delete(q.tx, key)
		if t.BodyBytes > 0 {
			bodies.Delete(q.tx, key)
		}
		if t.ResultBytes > 0 {
			results.Delete(q.tx, key)
		}
	}

	for i, e := range entriesOf(t) {
		old := before[i]
		if e == old {
			continue
		}

		if e.kind != 0 {
			if err := q.registerTimer(e); err != nil {
				return err
			}
			if err := q.subset(e.kind, e.subsetName(t)).Insert(q.tx, e.key(t)); err != nil {
				return err
			}
		}

		if old.kind != 0 {
			if err := q.subset(old.kind, old.subsetName(t)).Delete(q.tx, old.key(t)); err != nil {
				return err
			}
		}
	}

	return nil
}

// joinGroup appends a task to its group, whose tasks run one at a time in order, unless the task is already a member. It reports
// whether the task is first in the group. A task without a group is always first.
func (q *queue) joinGroup(t *state.Task) (first bool, err error) {
	if t.Group == "" {
		return true, nil
	}

	group := q.subset(setGroup, t.Group)
	if t.GroupPosition == 0 {
		q.LastGroupPosition++
		t.GroupPosition = q.LastGroupPosition
		if err := group.Insert(q.tx, ordered.Key{Rank: t.GroupPosition, ID: t.Id}); err != nil {
			return false, err
		}
	}

	k, _, err := group.First(q.r)
	return k.ID == t.Id, err
}

// leaveGroup removes a task from its group once it is finished and no longer leased, and unblocks the next task. The next task
// is left unfinished even if it has expired, so leaveGroup never recurses through the group.
func (q *queue) leaveGroup(t *state.Task) error {
	if t.GroupPosition == 0 || unfinished(t.State) || leased(t) {
		return nil
	}

	group := q.subset(setGroup, t.Group)
	if err := group.Delete(q.tx, ordered.Key{Rank: t.GroupPosition, ID: t.Id}); err != nil {
		return err
	}

	t.GroupPosition = 0
	k, ok, err := group.First(q.r)
	if !ok {
		return err
	}

	next, err := q.task(k.ID)
	if err != nil || next.State != state.State_WAITING || next.Blocked || next.Moving {
		return err
	}
	return q.place(next, change{event: state.Transition_UNBLOCKED})
}
