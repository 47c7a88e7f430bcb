package queues

import (
	"cmp"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Fairness keys are served round-robin. A key's "turn" is its position in the rotation: the lowest turn is served next, and a key
// that has just arrived or been served gets the highest turn. The state of a key is stored in a state.Share row. A key is "held"
// while it is at max_running_per_key.
//
// A lane is the partition of a queue for one task type and set of required labels (see lanes.go). Each lane has an ordered set
// with one entry for each key that has ready tasks in the lane, so the cost of a lease does not depend on the number of keys.
// Each priority has its own rotation. Otherwise, serving a key's urgent tasks would keep moving its other tasks to the back.
// Tasks without a key also take part in the rotation, and their turns are stored in the lane itself.

var shares = message.Table[state.Share, *state.Share]{Prefix: 'k'} // by scope and key

const (
	// A rank in setTurns has the turn in its low turnBits bits, and the priority above them.
	turnBits = 48
	// maxEffort bounds the apply time of one lease command or one round of timers. Effort is counted in accesses to ordered sets: a
	// fairness key with tasks in n lanes needs n accesses for each task.
	maxEffort = 20_000
	// effortPerTask is the effort of changing a task, for work that no other limit bounds.
	effortPerTask = maxEffort / maxSteps
)

// turnRank returns the rank of an entry in setTurns, which sorts by priority and then by turn.
func turnRank(priority, turn uint64) uint64 { return min(priority, math.MaxUint16)<<turnBits | turn }

func turnKey(l *state.ShareLane) ordered.Key {
	return ordered.Key{Rank: turnRank(uint64(l.Priority), turnAt(l.Turns, l.Priority)), ID: l.Head}
}

// turnAt returns the turn for a priority. turns has one element per priority, or is empty if none was assigned yet.
func turnAt(turns []uint64, priority uint32) uint64 {
	if len(turns) == 0 {
		return 0
	}
	return turns[priorityIndex(priority)]
}

// withTurn sets the turn for a priority and returns turns, which it allocates if necessary.
func withTurn(turns []uint64, priority uint32, turn uint64) []uint64 {
	if len(turns) == 0 {
		turns = make([]uint64, numPriorities)
	}
	turns[priorityIndex(priority)] = turn
	return turns
}

// leasable returns the number of a lane's ready tasks whose key is not held.
func leasable(lane *state.Lane) uint32 { return lane.Ready - lane.Held }

func (q *queue) newTurn() uint64 {
	q.LastTurn++
	return q.LastTurn
}

// initialTurns returns the turns of a key that joins the rotation of a lane. The key starts at the back for every priority.
func (q *queue) initialTurns() []uint64 { return slices.Repeat([]uint64{q.newTurn()}, numPriorities) }

// openShare returns the row of a fairness key, or an empty row if none is stored.
func (q *queue) openShare(key string) (*state.Share, error) {
	s, err := shares.GetNoCopy(q.r, q.scope+key)
	return cmp.Or(s, &state.Share{Key: key}), err
}

func (q *queue) atLimit(s *state.Share) bool {
	return remainingLeases(q.Settings.GetMaxRunningPerKey(), s.Leases) == 0
}

// countDelta returns +1 if a task has gained a property, -1 (in unsigned arithmetic) if it has lost it, and otherwise 0.
func countDelta(had, has bool) (n uint32) {
	if has {
		n++
	}
	if had {
		n--
	}
	return n
}

// updateShare updates the state of a task's fairness key after a transition. The task must already be stored.
func (q *queue) updateShare(t *state.Task, wasReady, wasLeased bool) error {
	isReady := t.State == state.State_READY
	if t.FairnessKey == "" {
		if isReady && !wasReady && q.LastTurn > 0 {
			if lane := laneOf(q.typeOf(t), t); lane.Ready-lane.Keyed == 1 {
				lane.Turns = q.initialTurns()
			}
		}
		return nil
	}

	if !wasReady && !isReady && wasLeased == leased(t) {
		return nil
	}

	s, err := q.openShare(t.FairnessKey)
	if err != nil {
		return err
	}

	s.Leases += countDelta(wasLeased, leased(t))
	if wasReady || isReady {
		if err := q.rerank(s, func() error { return q.updateShareLane(s, t, countDelta(wasReady, isReady)) }); err != nil {
			return err
		}
	}
	return q.storeShare(s)
}

// rerank calls edit, which changes the ready tasks of a key, and updates the key's entry in setLargest.
func (q *queue) rerank(s *state.Share, edit func() error) error {
	if s.Ranked {
		if err := q.set(setLargest).Delete(q.tx, sizeKey(s)); err != nil {
			return err
		}
	}

	if err := edit(); err != nil {
		return err
	}

	s.Ranked = len(s.Lanes) > 0 && q.atMessagesLevel()
	if !s.Ranked {
		return nil
	}
	return q.set(setLargest).Insert(q.tx, sizeKey(s))
}

// sizeKey returns the entry in setLargest for a key that has ready tasks.
func sizeKey(s *state.Share) ordered.Key {
	key := ordered.Key{ID: s.Lanes[0].Head}
	for _, l := range s.Lanes {
		key.Rank += uint64(l.Ready)
	}
	return key
}

// largestKeys returns the fairness keys with the most ready tasks, largest first.
func (q *queue) largestKeys() (largest []*state.KeySize, _ error) {
	const maxKeys = 10
	entries, err := q.set(setLargest).Before(q.r, ordered.Key{Rank: math.MaxUint64}, maxKeys)
	if err != nil {
		return nil, err
	}

	for _, entry := range entries {
		t, err := q.task(entry.ID)
		if err != nil {
			return nil, err
		}

		s, err := q.openShare(t.FairnessKey)
		if err != nil {
			return nil, err
		}
		largest = append(largest, &state.KeySize{Key: s.Key, Ready: uint32(entry.Rank), Leases: s.Leases})
	}
	return largest, nil
}

func compareLanes(l *state.ShareLane, typ string, number uint32) int {
	return cmp.Or(cmp.Compare(l.Type, typ), cmp.Compare(l.Number, number))
}

// updateShareLane adds delta to a key's count of ready tasks in the lane of t, and updates the key's entry in the lane's rotation.
func (q *queue) updateShareLane(s *state.Share, t *state.Task, delta uint32) error {
	i, found := slices.BinarySearchFunc(s.Lanes, t, func(l *state.ShareLane, t *state.Task) int { return compareLanes(l, t.Type, t.Lane) })
	if !found {
		s.Lanes = slices.Insert(s.Lanes, i, &state.ShareLane{Type: t.Type, Number: t.Lane, Turns: q.initialTurns()})
	} else if err := q.leaveRotation(s, s.Lanes[i]); err != nil {
		return err
	}

	l := s.Lanes[i]
	if l.Ready += delta; l.Ready == 0 {
		s.Lanes = slices.Delete(s.Lanes, i, i+1)
		return nil
	}

	first, _, err := q.keyedSet(t).First(q.r)
	if err != nil {
		return err
	}

	l.Priority = uint32(first.Rank)
	l.Head = first.ID
	return q.joinRotation(s, l)
}

func (q *queue) keyedSet(t *state.Task) ordered.Set {
	return q.subset(setKeyed, setEntry{kind: setKeyed}.subsetName(t))
}

func (q *queue) turnSet(typ string, lane uint32) ordered.Set {
	return q.subset(setTurns, laneName(typ, lane))
}

// joinRotation adds a key to the rotation of a lane. If the key is held, it counts the key's tasks as held instead.
func (q *queue) joinRotation(s *state.Share, l *state.ShareLane) error {
	q.effort++
	if s.Held {
		laneNumbered(q.findType(l.Type), l.Number).Held += l.Ready
		return nil
	}
	return q.turnSet(l.Type, l.Number).Insert(q.tx, turnKey(l))
}

// leaveRotation undoes joinRotation.
func (q *queue) leaveRotation(s *state.Share, l *state.ShareLane) error {
	q.effort++
	if s.Held {
		laneNumbered(q.findType(l.Type), l.Number).Held -= l.Ready
		return nil
	}
	return q.turnSet(l.Type, l.Number).Delete(q.tx, turnKey(l))
}

// rejoinRotation removes a key from the rotation of the given lanes, calls edit, and adds the key again.
func (q *queue) rejoinRotation(s *state.Share, lanes []*state.ShareLane, edit func()) error {
	for _, l := range lanes {
		if err := q.leaveRotation(s, l); err != nil {
			return err
		}
	}

	edit()
	for _, l := range lanes {
		if err := q.joinRotation(s, l); err != nil {
			return err
		}
	}
	return nil
}

// storeShare sets s.Held to whether the key is at max_running_per_key. It then writes the key's row, or deletes the row if the
// key has no leased or ready tasks.
func (q *queue) storeShare(s *state.Share) error {
	q.save()
	if held := q.atLimit(s); held != s.Held {
		if err := q.rejoinRotation(s, s.Lanes, func() { s.Held = held }); err != nil {
			return err
		}
		if !held && len(s.Lanes) > 0 {
			q.wake()
		}
	}

	if s.Leases == 0 && len(s.Lanes) == 0 {
		shares.Delete(q.tx, q.scope+s.Key)
	} else {
		shares.PutNoCopy(q.tx, q.scope+s.Key, s)
	}
	return nil
}

// takeTurn returns the first task of the next key in the rotation, and moves that key to the back. It returns nil if there is no
// task, or if it is the turn of the tasks without a key. unkeyed is the lane with the first task that has no key, or nil.
func (q *queue) takeTurn(heads []laneHead, unkeyed *laneHead) (*state.Task, error) {
	if q.LastTurn == 0 {
		return nil, nil
	}

	for q.effort < 2*maxEffort { // lease stops at maxEffort, so this bound only matters if many keys become held at once
		first, found, err := q.firstTurn(heads)
		if err != nil {
			return nil, err
		}
		if !found || (unkeyed != nil && rankWithoutKey(heads, unkeyed) < first.Rank) {
			break
		}

		t, err := q.task(first.ID)
		if err != nil {
			return nil, err
		}

		s, err := q.openShare(t.FairnessKey)
		if err != nil {
			return nil, err
		}
		if !q.atLimit(s) {
			return q.serveKey(s, heads)
		}

		// max_running_per_key was lowered and recheckKeys has not reached this key yet, so mark the key as held now.
		if err := q.storeShare(s); err != nil {
			return nil, err
		}
	}

	if unkeyed != nil {
		turn := q.newTurn()
		q.save()
		for i := range heads {
			if h := &heads[i]; h.hasUnkeyedTask() {
				h.lane.Turns = withTurn(h.lane.Turns, uint32(unkeyed.key.Rank), turn)
			}
		}
	}

	return nil, nil
}

// firstTurn returns the first entry in the rotations of the given lanes.
func (q *queue) firstTurn(heads []laneHead) (first ordered.Key, found bool, _ error) {
	for i := range heads {
		h := &heads[i]
		if h.lane.Keyed == h.lane.Held || !h.belowLimit() {
			continue
		}

		q.effort++
		k, _, err := q.turnSet(h.typ.Name, h.lane.Number).First(q.r)
		if err != nil {
			return first, false, err
		}

		if !found || k.Compare(first) < 0 {
			first = k
			found = true
		}
	}

	return first, found, nil
}

// rankWithoutKey returns the rank that the tasks without a key would have in setTurns.
func rankWithoutKey(heads []laneHead, unkeyed *laneHead) uint64 {
	priority := uint32(unkeyed.key.Rank)
	turn := turnAt(unkeyed.lane.Turns, priority)
	for i := range heads {
		if h := &heads[i]; h.hasUnkeyedTask() && h.key.Rank == unkeyed.key.Rank {
			turn = min(turn, turnAt(h.lane.Turns, priority))
		}
	}
	return turnRank(unkeyed.key.Rank, turn)
}

// serveKey returns the first task of a key in the given lanes. The key moves to the back only in these lanes, because otherwise
// workers for one type could starve its tasks of another type.
func (q *queue) serveKey(s *state.Share, heads []laneHead) (*state.Task, error) {
	lanes := slices.DeleteFunc(slices.Clone(s.Lanes), func(l *state.ShareLane) bool {
		i, found := slices.BinarySearchFunc(heads, l, func(h laneHead, l *state.ShareLane) int { return -compareLanes(l, h.typ.Name, h.lane.Number) })
		return !found || !heads[i].belowLimit()
	})

	first := slices.MinFunc(lanes, func(a, b *state.ShareLane) int {
		return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(a.Head, b.Head))
	})

	turn := q.newTurn()
	err := q.rejoinRotation(s, lanes, func() {
		for _, l := range lanes {
			l.Turns = withTurn(l.Turns, first.Priority, turn)
		}
	})
	if err = cmp.Or(err, q.storeShare(s)); err != nil {
		return nil, err
	}

	return q.task(first.Head)
}

// firstKeyedTask returns the priority and the id of the next task with a key in a lane. It ignores the keys that are held.
func (q *queue) firstKeyedTask(typ *state.TaskType, lane *state.Lane) (ordered.Key, bool, error) {
	k, found, err := q.turnSet(typ.Name, lane.Number).First(q.r)
	if !found {
		return k, false, err
	}
	t, err := q.task(k.ID)
	return ordered.Key{Rank: uint64(t.GetPriority()), ID: k.ID}, true, err
}

// keyBelowLimit reports whether max_running_per_key allows t to be leased.
func (q *queue) keyBelowLimit(t *state.Task) (bool, error) {
	if t.FairnessKey == "" {
		return true, nil
	}
	s, err := q.openShare(t.FairnessKey)
	return !q.atLimit(s), err
}

// recheckKeys applies a changed max_running_per_key incrementally. It visits up to steps leased tasks, starting at the cursor
// RecheckFrom, and updates the Held flag of their keys.
func (q *queue) recheckKeys(steps int) error {
	from := q.RecheckFrom
	if from == nil {
		return nil
	}

	keys, err := q.set(setLeased).From(q.r, ordered.Key{Rank: from.ExpiresAt, ID: from.Id}, steps+1)
	if err != nil {
		return err
	}

	for i, k := range keys {
		if i == steps || q.effort >= maxEffort {
			q.RecheckFrom = &state.LeasePosition{ExpiresAt: k.Rank, Id: k.ID}
			return nil
		}

		t, err := q.task(k.ID)
		if err != nil {
			return err
		}

		if err := q.recheckKey(t); err != nil {
			return err
		}
	}

	q.RecheckFrom = nil
	return nil
}

// recheckKey applies a changed max_running_per_key to the key of a leased task.
func (q *queue) recheckKey(t *state.Task) error {
	if t.FairnessKey == "" || q.RecheckFrom == nil {
		return nil
	}

	s, err := q.openShare(t.FairnessKey)
	if err != nil {
		return err
	}
	return q.storeShare(s)
}
