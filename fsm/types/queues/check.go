package queues

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// checker recomputes the task counts and ordered sets of a shard from its tasks, and compares them with the stored ones.
type checker struct {
	v       *fsm.View
	stored  []*queue
	counted map[string]*queue
	sets    map[ordered.Set][]ordered.Key
	shares  map[string]*state.Share // expected rows of fairness keys; Turns and Held are not computed
	rows    map[byte]int            // expected number of rows by table; unique keys are counted only for unfinished tasks
}

// check implements fsm.Type.Check.
func check(r kv.Reader, now fsm.Time) error {
	c := &checker{
		v: fsm.ViewOf(r, TypeID, now), counted: make(map[string]*queue),
		sets: make(map[ordered.Set][]ordered.Key), shares: make(map[string]*state.Share), rows: make(map[byte]int),
	}
	if err := checkEach(c.v, queueRows, c.addQueue); err != nil {
		return err
	}

	if err := checkEach(c.v, tasks, c.addTask); err != nil {
		return err
	}
	if err := c.checkShares(); err != nil {
		return err
	}

	for _, q := range c.stored {
		if err := c.checkQueue(q); err != nil {
			return fmt.Errorf("queue %+q: %w", q.Name, err)
		}
	}
	return cmp.Or(c.checkSets(), c.checkOrphans())
}

func checkEach[T any, P message.Pointer[T]](v *fsm.View, table message.Table[T, P], f func(P) error) (checkErr error) {
	err := table.Each(v, "", func(_ string, row P) bool {
		if err := f(row); err != nil {
			checkErr = fmt.Errorf("row {%v}: %w", row, err)
		}
		return checkErr == nil
	})
	return cmp.Or(checkErr, err)
}

// addQueue records a queue, along with a copy whose task counts are reset to zero, for addTask to recompute.
func (c *checker) addQueue(row *state.Queue) error {
	q, err := openQueue(c.v, row.Name)
	if err != nil {
		return err
	}

	tags, err := tagRows.GetNoCopy(c.v, q.key())
	if err != nil {
		return err
	}
	if tags != nil {
		c.rows[tagRows.Prefix]++
	}

	clear(row.Depth)
	clear(row.ReadyByPriority)
	row.Leases = 0
	row.Urgent = 0
	row.Bytes = 0

	for _, typ := range row.Types {
		clear(typ.Depth)
		typ.Leases = 0

		for _, lane := range typ.Lanes {
			lane.Tasks = 0
			lane.Ready = 0
			lane.Keyed = 0
			lane.Held = 0
		}
	}

	blank := *q
	blank.Queue = row
	c.stored = append(c.stored, q)
	c.counted[row.Name] = &blank
	return nil
}

func (c *checker) addTask(t *state.Task) error {
	q := c.counted[t.Queue]
	if q == nil {
		return errors.New("the queue does not exist")
	}

	typ := q.typeOf(t)
	overLaneLimit := t.Lane == noLane && t.State == state.State_DEAD
	if lane := findLane(typ, t.Requires); !overLaneLimit && (lane == nil || lane.Number != t.Lane) {
		return errors.New("wrong lane")
	}

	q.updateCounts(typ, t, +1)
	q.Bytes += uint64(t.CountedBytes)
	c.addToShare(q, t)

	for _, e := range entriesOf(t) {
		if e.kind != 0 {
			c.expect(q.subset(e.kind, e.subsetName(t)), e.key(t))
		}
	}

	c.rows[bodies.Prefix] += int(min(t.BodyBytes, 1))
	c.rows[results.Prefix] += int(min(t.ResultBytes, 1))
	c.rows[positions.Prefix] += int(min(t.Position, 1))

	if t.UniqueKey != "" && unfinished(t.State) {
		c.rows[uniques.Prefix]++
		if u, err := uniques.GetNoCopy(c.v, q.scope+t.UniqueKey); u.GetHolder() != t.Id {
			return cmp.Or(err, errors.New("unfinished without its unique key"))
		}
	}

	if err := c.checkGuard(q, t); err != nil {
		return err
	}

	first := true
	if t.Group != "" && (unfinished(t.State) || leased(t)) {
		group := q.subset(setGroup, t.Group)
		c.expect(group, ordered.Key{Rank: t.GroupPosition, ID: t.Id})
		k, _, err := group.First(c.v)
		if err != nil {
			return err
		}
		first = k.ID == t.Id
	}

	guarded, err := q.keyIsGuarded(t)
	if err != nil {
		return err
	}

	inFIFOBatch := leased(t) && t.Lease.Sqs && IsFIFO(q.Name)
	heldBack := (!first && !inFIFOBatch) || ((t.Blocked || t.Moving || guarded) && unfinished(t.State))
	if (t.State == state.State_WAITING) != heldBack {
		return errors.New("a task must wait if and only if its group, its unique key, its dependencies or a move hold it back")
	}
	return cmp.Or(q.checkTask(t), q.checkMessage(t))
}

// checkGuard verifies that a task that guards a unique key is leased and has the guard's row.
func (c *checker) checkGuard(q *queue, t *state.Task) error {
	if t.GuardedKey == "" {
		return nil
	}

	c.rows[uniques.Prefix]++
	guard, err := uniques.GetNoCopy(c.v, q.guardRow(t.GuardedKey))
	if guard.GetHolder() != t.Id || !leased(t) {
		return cmp.Or(err, errors.New("a task that guards a unique key needs a lease and the guard's row"))
	}
	return nil
}

// addToShare counts a task in the expected row of its fairness key.
func (c *checker) addToShare(q *queue, t *state.Task) {
	if t.FairnessKey == "" || (!leased(t) && t.State != state.State_READY) {
		return
	}

	s := cmp.Or(c.shares[q.scope+t.FairnessKey], &state.Share{Key: t.FairnessKey})
	c.shares[q.scope+t.FairnessKey] = s
	if leased(t) {
		s.Leases++
		return
	}

	i, found := slices.BinarySearchFunc(s.Lanes, t, func(l *state.ShareLane, t *state.Task) int { return compareLanes(l, t.Type, t.Lane) })
	if !found {
		s.Lanes = slices.Insert(s.Lanes, i, &state.ShareLane{Type: t.Type, Number: t.Lane})
	}

	l := s.Lanes[i]
	key := setEntry{setKeyed, uint64(t.Priority)}.key(t)
	if l.Ready++; !found || key.Compare(ordered.Key{Rank: uint64(l.Priority), ID: l.Head}) < 0 {
		l.Priority = t.Priority
		l.Head = key.ID
	}
}

// checkShares verifies the rows of fairness keys against their tasks, and records what those rows imply: the
// number of held tasks in each lane, and the entries of the round-robin sets.
func (c *checker) checkShares() (checkErr error) {
	rows := 0
	err := shares.Each(c.v, "", func(key string, s *state.Share) bool {
		rows++
		name := strings.TrimSuffix(key[keyHeader-1:], "\x00"+s.Key)
		if checkErr = c.checkShare(c.counted[name], s, c.shares[key]); checkErr != nil {
			checkErr = fmt.Errorf("queue %+q, share {%v}: %w", name, s, checkErr)
		}
		return checkErr == nil
	})

	if checkErr == nil && rows != len(c.shares) {
		checkErr = fmt.Errorf("%d fairness keys have a row, but %d need one", rows, len(c.shares))
	}
	return cmp.Or(err, checkErr)
}

func (c *checker) checkShare(q *queue, s, want *state.Share) error {
	if want == nil || len(want.Lanes) != len(s.Lanes) {
		return fmt.Errorf("the tasks add up to {%v}", want)
	}

	want.Held = s.Held
	want.Ranked = s.Ranked && len(s.Lanes) > 0
	for i, l := range s.Lanes {
		if len(l.Turns) != numPriorities || slices.Max(l.Turns) > q.LastTurn {
			return errors.New("a key needs a turn for each priority, which the queue has given out")
		}
		want.Lanes[i].Turns = l.Turns
	}

	if !proto.Equal(s, want) {
		return fmt.Errorf("the tasks add up to {%v}", want)
	}
	if q.RecheckFrom == nil && s.Held != q.atLimit(s) {
		return errors.New("a key must be held if and only if it has reached its limit")
	}

	if set := q.set(setLargest); s.Ranked {
		c.sets[set] = append(c.sets[set], sizeKey(s))
	}

	for _, l := range s.Lanes {
		if set := q.turnSet(l.Type, l.Number); s.Held {
			laneNumbered(q.findType(l.Type), l.Number).Held += l.Ready
		} else {
			c.sets[set] = append(c.sets[set], turnKey(l))
		}
	}
	return nil
}

// expect records that set must contain key.
func (c *checker) expect(set ordered.Set, key ordered.Key) {
	c.sets[set] = append(c.sets[set], key)
}

func (q *queue) checkTask(t *state.Task) error {
	last, err := counters.GetNoCopy(q.r, slotKey(q.slot))
	if err != nil {
		return err
	}

	info, err := taskInfo(q.r, t)
	switch {
	case err != nil:
		return err
	case uint16(t.Id) != q.slot || t.Id > taskID(last.GetTask(), q.slot):
		return errors.New("the queue's slot has not given out this id")
	case info.Body.SizeVT() != int(t.BodyBytes) || len(info.Result) != int(t.ResultBytes):
		return errors.New("the body or the result has another size")
	case t.State != state.State_CANCELLED && leased(t) != (t.State == state.State_RUNNING):
		return errors.New("the lease contradicts the state")
	case t.State == state.State_NONE || finished(t.State) != (t.FinishedAt != 0):
		return errors.New("the time of the end contradicts the state")
	case t.State == state.State_READY && t.RunAt > q.now:
		return errors.New("ready before it is due")
	case t.Outlived && (t.Pins == 0 || !finished(t.State)):
		return errors.New("only a finished task with pins may outlive its retention")
	}

	return nil
}

// checkMessage verifies the fields of a task that only SQS uses.
func (q *queue) checkMessage(t *state.Task) error {
	switch {
	case t.BodyDropped && (t.BodyBytes > 0 || !finished(t.State)):
		return errors.New("a task whose body was dropped must be finished and have no body")
	case t.MovedTo != 0 && (!t.BodyDropped || t.Moving):
		return errors.New("a message that has moved is still in its old queue")
	case t.Moving && (t.UniqueKey != "" || t.ExpiresAt != 0):
		return errors.New("a task with a unique key or a deadline must stay in its queue")
	case t.RetainedFrom != 0 && t.ExpiresAt != 0:
		return errors.New("a message has both a retention period and a deadline")
	case t.Position == 0:
		return nil
	}

	position, err := positions.GetNoCopy(q.r, idKey(t.Position))
	if position.GetTask() != t.Id || finished(t.State) {
		return cmp.Or(err, errors.New("a position must belong to its task, which must be unfinished"))
	}
	return nil
}

func (c *checker) checkQueue(q *queue) error {
	want := c.counted[q.Name]
	for _, typ := range slices.Clone(want.Types) {
		want.prune(typ)
	}

	if !proto.Equal(q.Queue, want.Queue) {
		return fmt.Errorf("the row is {%v}, but the tasks add up to {%v}", q.Queue, want.Queue)
	}

	for _, id := range q.Jobs {
		if j, err := q.job(id); err != nil || j.FinishedAt != 0 {
			return cmp.Or(err, fmt.Errorf("job %d is in line after its end", id))
		}
	}

	for i, m := range q.MoveTasks {
		if m.FinishedAt == 0 && (i > 0 || (m.After == m.Last && m.InTransit == 0)) {
			return fmt.Errorf("move task %d should have ended", m.Id)
		}
	}

	at, err := q.nextSweep()
	if at != 0 && (q.SweepAt == 0 || q.SweepAt >= max(at, q.now)+sweepIntervalMs) {
		return fmt.Errorf("it has work at %d, but its sweep is at %d", at, q.SweepAt)
	}
	return err
}

func (c *checker) checkSets() error {
	seen := make(map[ordered.Set]bool)
	err := message.EachRaw(c.v, []byte(setPrefix), []byte{setPrefix[0] + 1}, func(key, _ []byte) (bool, error) {
		set := ordered.SetOf(key)
		if seen[set] {
			return true, nil
		}

		seen[set] = true
		want := c.sets[set]
		slices.SortFunc(want, ordered.Key.Compare)
		if got, err := set.From(c.v, ordered.Key{}, math.MaxInt); len(got) == 0 || !slices.Equal(got, want) {
			return false, cmp.Or(err, fmt.Errorf("ordered set %+q: its %d keys differ from those of its %d tasks", set, len(got), len(want)))
		}
		return true, nil
	})

	if err == nil && len(seen) != len(c.sets) {
		return fmt.Errorf("%d ordered sets are missing", len(c.sets)-len(seen))
	}
	return err
}

// checkOrphans returns an error if there are bodies, results, positions or unique keys that belong to no task.
func (c *checker) checkOrphans() error {
	found := func(table byte) error {
		if c.rows[table]--; c.rows[table] < 0 {
			return fmt.Errorf("table %c has more rows than the queues and tasks need", table)
		}
		return nil
	}

	return cmp.Or(
		checkEach(c.v, tagRows, func(*state.Tags) error { return found(tagRows.Prefix) }),
		checkEach(c.v, bodies, func(*state.Body) error { return found(bodies.Prefix) }),
		checkEach(c.v, results, func(*state.Result) error { return found(results.Prefix) }),
		checkEach(c.v, positions, func(*state.Position) error { return found(positions.Prefix) }),
		checkEach(c.v, uniques, func(u *state.Unique) error {
			if u.HeldUntil != 0 {
				return nil
			}
			return found(uniques.Prefix)
		}),
	)
}
