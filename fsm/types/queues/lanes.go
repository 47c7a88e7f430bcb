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

// noLane is the lane of a new task, and of a dead one for which the queue had no room. It is stored. Such a task is not
// in the counts of its type.
const noLane = math.MaxUint32

// typeOf returns the type that counts a task, or nil.
func (q *queue) typeOf(t *state.Task) *state.TaskType {
	if t.Lane == noLane {
		return nil
	}
	return q.findType(t.Type)
}

func (q *queue) searchType(name string) (int, bool) {
	return slices.BinarySearchFunc(q.Types, name, func(t *state.TaskType, name string) int { return cmp.Compare(t.Name, name) })
}

// findType returns a type, or nil.
func (q *queue) findType(name string) *state.TaskType {
	if i, ok := q.searchType(name); ok {
		return q.Types[i]
	}
	return nil
}

// ensureType returns a type, and adds it if it is new.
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

// checkLane returns an error unless the queue has this lane, or room for it.
func (q *queue) checkLane(typeName string, requires []*state.Pair) error {
	if typ := q.findType(typeName); typ == nil || (len(typ.Lanes) > 0 && findLane(typ, requires) == nil) {
		return q.checkRoom(1)
	}
	return nil
}

// checkRoom returns an error unless the queue can take n more lanes. A type without tasks counts as one.
func (q *queue) checkRoom(n int) error {
	if n == 0 {
		return nil
	}

	for _, typ := range q.Types {
		n += max(1, len(typ.Lanes))
	}

	if n > MaxLanes {
		return fsm.Errorf(fsm.Conflict, "a queue can have %d combinations of task type and required labels: use fewer, or delete old tasks", MaxLanes)
	}
	return nil
}

func (q *queue) paused() bool { return q.Paused && (q.PausedUntil == 0 || q.now < q.PausedUntil) }

// room returns how many more leases a limit on running tasks allows.
func room(limit, leases uint32) uint32 {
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
		if !typ.Paused && typ.Depth[state.State_READY] > 0 && (len(s.GetTypes()) == 0 || slices.Contains(s.Types, typ.Name)) {
			types = append(types, typ)
		}
	}
	return types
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

// available returns what a worker could lease, from the counts alone.
func (q *queue) available(s *state.Selector) (*state.Available, error) {
	var count uint32
	for _, typ := range q.typesFor(s) {
		var ready uint32
		for _, lane := range typ.Lanes {
			if qualifies(s, lane) {
				ready += leasable(lane)
			}
		}
		count += min(ready, room(typ.MaxRunning, typ.Leases))
	}

	count = min(count, room(q.Settings.GetMaxRunning(), q.Leases))
	due, err := q.nextDue()
	return &state.Available{Count: count, NextDueAt: due, RatePolicy: q.Settings.GetRatePolicy(), Now: q.now}, err
}

// backlog returns how many tasks workers could have at once, including those that they have.
func (q *queue) backlog() uint32 {
	var more uint32
	for _, typ := range q.typesFor(nil) {
		var ready uint32
		for _, lane := range typ.Lanes {
			ready += leasable(lane)
		}
		more += min(ready, room(typ.MaxRunning, typ.Leases))
	}
	return q.Depth[state.State_RUNNING] + min(more, room(q.Settings.GetMaxRunning(), q.Leases))
}

// nextReady returns the task that a worker gets next, or nil, and ends the turn of its fairness key. It compares the heads of
// the lanes that the worker can take, so tasks in other lanes cost nothing.
func (q *queue) nextReady(heads []head) (*state.Task, error) {
	if room(q.Settings.GetMaxRunning(), q.Leases) == 0 {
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
func (q *queue) firstWithoutKey(heads []head) (best *head, err error) {
	for i := range heads {
		h := &heads[i]
		if !h.offersWithoutKey() {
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

// head remembers the first task of a lane that has no fairness key. It is valid as long as only the tasks from nextReady change.
type head struct {
	typ   *state.TaskType
	lane  *state.Lane
	set   ordered.Set
	key   ordered.Key
	known bool
}

// hasRoom reports whether the limit of the lane's type allows another lease.
func (h *head) hasRoom() bool { return room(h.typ.MaxRunning, h.typ.Leases) > 0 }

func (h *head) offersWithoutKey() bool { return h.lane.Ready > h.lane.Keyed && h.hasRoom() }

// heads returns the lanes from which a worker can lease, sorted by type and number.
func (q *queue) heads(s *state.Selector) (heads []head) {
	for _, typ := range q.typesFor(s) {
		for _, lane := range typ.Lanes {
			if inject.On(inject.MissLane) && len(lane.Requires) > 0 && len(heads) > 0 {
				continue
			}
			if lane.Ready > 0 && qualifies(s, lane) {
				heads = append(heads, head{typ: typ, lane: lane, set: q.laneSet(typ, lane)})
			}
		}
	}
	return heads
}
