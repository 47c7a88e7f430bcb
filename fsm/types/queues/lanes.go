package queues

import (
	"cmp"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// A lane is the partition of a queue that holds the tasks with one combination of task type and required labels. Each lane has its
// own ordered set of ready tasks, so a lease never scans tasks that the worker cannot take.

// noLane is the lane number of a task that belongs to no lane: a task that is being created, or one that is dead because the queue
// had reached MaxSubqueues. Such a task is not included in the task counts of its type. The value is stored and must not change.
const noLane = math.MaxUint32

// typeOf returns the task type whose counts include t, or nil if t has no lane.
func (q *queue) typeOf(t *state.Task) *state.TaskType {
	if t.Lane == noLane {
		return nil
	}
	return q.findType(t.Type)
}

func (q *queue) searchType(name string) (int, bool) {
	return slices.BinarySearchFunc(q.Types, name, func(t *state.TaskType, name string) int { return cmp.Compare(t.Name, name) })
}

// findType returns the task type with the given name, or nil.
func (q *queue) findType(name string) *state.TaskType {
	if i, ok := q.searchType(name); ok {
		return q.Types[i]
	}
	return nil
}

// ensureType returns the task type with the given name, and adds it if it is new.
func (q *queue) ensureType(name string) *state.TaskType {
	i, ok := q.searchType(name)
	if !ok {
		q.Types = slices.Insert(q.Types, i, &state.TaskType{Name: name, Depth: make([]uint32, numStates)})
	}
	return q.Types[i]
}

// prune removes the lanes of typ that have no tasks, and typ itself if it has neither tasks nor settings.
func (q *queue) prune(typ *state.TaskType) {
	typ.Lanes = slices.DeleteFunc(typ.Lanes, func(l *state.Lane) bool { return l.Tasks == 0 })
	if len(typ.Lanes) == 0 && !typ.Paused && typ.MaxRunning == 0 {
		i, _ := q.searchType(typ.Name)
		q.Types = slices.Delete(q.Types, i, i+1)
	}
}

func samePair(a, b *state.Pair) bool { return a.Key == b.Key && a.Value == b.Value }

// findLane returns the lane with these labels, or nil. typ may be nil.
func findLane(typ *state.TaskType, requires []*state.Pair) *state.Lane {
	for _, lane := range typ.GetLanes() {
		if slices.EqualFunc(lane.Requires, requires, samePair) {
			return lane
		}
	}
	return nil
}

// ensureLane returns the lane with these labels, and adds it if it is new.
func ensureLane(typ *state.TaskType, requires []*state.Pair) *state.Lane {
	lane := findLane(typ, requires)
	if lane == nil {
		free := 0
		for free < len(typ.Lanes) && typ.Lanes[free].Number == uint32(free) {
			free++
		}
		lane = &state.Lane{Number: uint32(free), Requires: requires}
		typ.Lanes = slices.Insert(typ.Lanes, free, lane)
	}
	return lane
}

// laneOf returns the lane of a stored task.
func laneOf(typ *state.TaskType, t *state.Task) *state.Lane { return laneNumbered(typ, t.Lane) }

func laneNumbered(typ *state.TaskType, number uint32) *state.Lane {
	i, _ := slices.BinarySearchFunc(typ.Lanes, number, func(l *state.Lane, n uint32) int { return cmp.Compare(l.Number, n) })
	return typ.Lanes[i]
}

// checkLane returns an error unless the queue already has this lane or can add it.
func (q *queue) checkLane(typeName string, requires []*state.Pair) error {
	if typ := q.findType(typeName); typ == nil || (len(typ.Lanes) > 0 && findLane(typ, requires) == nil) {
		return q.checkLaneLimit(1)
	}
	return nil
}

// checkLaneLimit returns an error unless the queue can take n more lanes. A type without tasks counts as one lane.
func (q *queue) checkLaneLimit(n int) error {
	if n == 0 {
		return nil
	}

	for _, typ := range q.Types {
		n += max(1, len(typ.Lanes))
	}

	if n > MaxSubqueues {
		return fsm.Errorf(fsm.Conflict, "a queue can have %d combinations of task type and required labels: use fewer, or delete old tasks", MaxSubqueues)
	}
	return nil
}

func (q *queue) paused() bool { return q.Paused && (q.PausedUntil == 0 || q.now < q.PausedUntil) }

// remainingLeases returns how many more leases a limit on running tasks allows.
func remainingLeases(limit, leases uint32) uint32 {
	if limit == 0 {
		return math.MaxUint32
	}
	return limit - min(limit, leases)
}

// typesFor returns the unpaused types with ready tasks that a worker can take.
func (q *queue) typesFor(s *state.Selector) (types []*state.TaskType) {
	if q.paused() || q.Deleting {
		return nil
	}

	for _, typ := range q.Types {
		if typ.Depth[state.State_READY] > 0 && selects(s, typ) {
			types = append(types, typ)
		}
	}
	return types
}

// selects reports whether a worker takes tasks of a type, and the type is not paused.
func selects(s *state.Selector, typ *state.TaskType) bool {
	return !typ.Paused && (len(s.GetTypes()) == 0 || slices.Contains(s.Types, typ.Name))
}

// mayLease reports whether a worker's selector and the limits on running tasks allow a lease of t, which nextReady did not choose.
func (q *queue) mayLease(t *state.Task, s *state.Selector) (bool, error) {
	typ := q.typeOf(t)
	if !selects(s, typ) || !qualifies(s, laneOf(typ, t)) {
		return false, nil
	}
	if remainingLeases(q.Settings.GetMaxRunning(), q.Leases) == 0 || remainingLeases(typ.MaxRunning, typ.Leases) == 0 {
		return false, nil
	}
	return q.keyBelowLimit(t)
}

// qualifies reports whether a worker has the labels that a lane requires.
func qualifies(s *state.Selector, lane *state.Lane) bool {
	for _, want := range lane.Requires {
		if !slices.ContainsFunc(s.GetLabels(), func(has *state.Pair) bool { return samePair(has, want) }) {
			return false
		}
	}
	return true
}

// numLeasable returns how many tasks of the selected types could be leased now from the lanes for which include is true.
func (q *queue) numLeasable(s *state.Selector, include func(*state.Lane) bool) uint32 {
	var count uint32
	for _, typ := range q.typesFor(s) {
		var ready uint32
		for _, lane := range typ.Lanes {
			if include(lane) {
				ready += leasable(lane)
			}
		}
		count += min(ready, remainingLeases(typ.MaxRunning, typ.Leases))
	}
	return min(count, remainingLeases(q.Settings.GetMaxRunning(), q.Leases))
}

// available returns how many tasks a worker could lease now. It uses the stored task counts and reads no task rows.
func (q *queue) available(s *state.Selector) (*state.Available, error) {
	count := q.numLeasable(s, func(lane *state.Lane) bool { return qualifies(s, lane) })
	due, err := q.nextDue()
	return &state.Available{Count: count, NextDueAt: due, RatePolicy: q.Settings.GetRatePolicy(), Now: q.now}, err
}

// backlog returns how many tasks could be running at once, including those that already are. A cancelled task counts until its lease
// ends, because it still occupies a worker.
func (q *queue) backlog() uint32 {
	return q.Leases + q.numLeasable(nil, func(*state.Lane) bool { return true })
}

// nextReady returns the next task for a worker, or nil, and moves the task's fairness key to the back of the rotation. It compares
// only the heads of the lanes that the worker qualifies for, so tasks in other lanes cost nothing.
func (q *queue) nextReady(heads []laneHead) (*state.Task, error) {
	if remainingLeases(q.Settings.GetMaxRunning(), q.Leases) == 0 {
		return nil, nil
	}

	best, err := q.firstWithoutKey(heads)
	if err != nil {
		return nil, err
	}

	if t, err := q.takeTurn(heads, best); t != nil || err != nil || best == nil {
		return t, err
	}

	best.known = false
	return q.firstTask(best.set, best.key.ID, MaxTasks/len(heads))
}

// firstWithoutKey returns the lane with the first task that has no fairness key, or nil.
func (q *queue) firstWithoutKey(heads []laneHead) (best *laneHead, err error) {
	for i := range heads {
		h := &heads[i]
		if !h.hasUnkeyedTask() {
			continue
		}

		if !h.known {
			if h.key, h.known, err = h.set.First(q.r); err != nil {
				return nil, err
			}
		}

		if best == nil || h.key.Compare(best.key) < 0 {
			best = h
		}
	}

	return best, nil
}

// laneHead caches the position of a lane's first ready task that has no fairness key. The cache stays valid as long as the only
// tasks that change are those returned by nextReady.
type laneHead struct {
	typ   *state.TaskType
	lane  *state.Lane
	set   ordered.Set
	key   ordered.Key
	known bool
}

// belowLimit reports whether the max_running of the lane's task type allows another lease.
func (h *laneHead) belowLimit() bool { return remainingLeases(h.typ.MaxRunning, h.typ.Leases) > 0 }

// hasUnkeyedTask reports whether the lane has a ready task without a fairness key that can be leased now.
func (h *laneHead) hasUnkeyedTask() bool { return h.lane.Ready > h.lane.Keyed && h.belowLimit() }

// heads returns the lanes from which a worker can lease, sorted by type and number.
func (q *queue) heads(s *state.Selector) (heads []laneHead) {
	for _, typ := range q.typesFor(s) {
		for _, lane := range typ.Lanes {
			if inject.On(inject.SkipLabeledTasks) && len(lane.Requires) > 0 && len(heads) > 0 {
				continue
			}
			if lane.Ready > 0 && qualifies(s, lane) {
				heads = append(heads, laneHead{typ: typ, lane: lane, set: q.laneSet(typ, lane)})
			}
		}
	}
	return heads
}
