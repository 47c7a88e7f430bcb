package queues

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"strconv"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

var (
	counters  = message.Table[state.Counters, *state.Counters]{Prefix: 'c'} // by slotKey
	queueRows = message.Table[state.Queue, *state.Queue]{Prefix: 'q'}       // by slot and name
	tagRows   = message.Table[state.Tags, *state.Tags]{Prefix: 'T'}         // by slot and name
	tasks     = message.Table[state.Task, *state.Task]{Prefix: 't'}         // by idKey
	bodies    = message.Table[state.Body, *state.Body]{Prefix: 'b'}         // by idKey
	results   = message.Table[state.Result, *state.Result]{Prefix: 'r'}     // by idKey
	positions = message.Table[state.Position, *state.Position]{Prefix: 'p'} // by idKey

	uniques = message.Table[state.Unique, *state.Unique]{Prefix: 'u', ExpiresAt: func(u *state.Unique) fsm.Time {
		return fsm.Time(u.HeldUntil)
	}}
	jobs = message.Table[state.Job, *state.Job]{Prefix: 'j', ExpiresAt: func(j *state.Job) fsm.Time {
		if j.FinishedAt == 0 {
			return 0
		}
		return fsm.Time(j.FinishedAt + day)
	}}
)

// setPrefix is the table byte of the ordered sets of queues.
const setPrefix = "o"

// setKind identifies one of a queue's ordered sets. Each key in a set consists of a rank and a task id; see setEntry.key. The
// values are stored.
type setKind byte

// The ordered sets. Each comment gives the members and, after the colon, their rank. In addition, setKind(s) holds all tasks in
// state s, with rank 0.
const (
	setLane     setKind = 'l' // ready tasks of one lane that have no fairness key: priority
	setKeyed    setKind = 'k' // ready tasks of one lane and fairness key: priority
	setTurns    setKind = 't' // the first ready task of each fairness key in one lane, unless the key is held: priority and turn
	setLargest  setKind = 'z' // one ready task of each fairness key: the key's number of ready tasks
	setGroup    setKind = 'g' // tasks of one group that are unfinished or leased: GroupPosition
	setReady    setKind = 'r' // ready tasks: when they became ready
	setDelayed  setKind = 's' // scheduled and retrying tasks: when they are due
	setLeased   setKind = 'w' // leased tasks: expiry of the lease
	setExpiring setKind = 'x' // unfinished tasks that are not running: their expiry, if any
	setRetained setKind = 'm' // unfinished and dead SQS messages that are not running: the start of their retention period
	setDead     setKind = 'd' // dead tasks: DeadPosition
	setFailed   setKind = 'f' // failed tasks, and skipped ones that are repairable: when they finished
	setBodiless setKind = 'b' // finished messages whose body was dropped: when they finished
	setFinished setKind = 'e' // other finished tasks without a lease: when they finished
)

func slotKey(slot uint16) string { return string([]byte{byte(slot >> 8), byte(slot)}) }

// idKey returns the row key for a task id: the hash slot, followed by the sequence number. The tasks of a slot therefore sort by age.
func idKey(id uint64) string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], bits.RotateLeft64(id, -16))
	return string(b[:])
}

func taskID(counter uint64, slot uint16) uint64 { return counter<<16 | uint64(slot) }

// After each recovery from quorum loss, id counters and fencing tokens continue at the next multiple of these strides, so that values issued by
// lost log entries are not reused.
const counterStride, fenceStride = 1 << 36, 1 << 20

// editCounters returns the task and job id counters of a hash slot. Changes that the caller makes to them are stored.
func editCounters(tx *fsm.Tx, slot uint16) (*state.Counters, error) {
	c, err := counters.GetNoCopy(tx, slotKey(slot))
	if err != nil {
		return nil, err
	}
	if c == nil {
		c = &state.Counters{}
	}

	floor := tx.Recoveries() * counterStride
	c.Task = max(c.Task, floor)
	c.Job = max(c.Job, floor)
	counters.PutNoCopy(tx, slotKey(slot), c)
	return c, nil
}

func nextID(tx *fsm.Tx, slot uint16) (uint64, error) {
	c, err := editCounters(tx, slot)
	if err != nil {
		return 0, err
	}
	c.Task++
	return taskID(c.Task, slot), nil
}

const (
	numStates     = int(state.State_SKIPPED) + 1
	numPriorities = 10
)

// queue is the working state of a queue during one command or query. Its rows point into the state machine's cache and are not
// copies, so a command must finish all validation before it changes them, and a query must not change them.
type queue struct {
	*state.Queue
	r      message.Reader
	tx     *fsm.Tx // nil in queries
	now    int64
	slot   uint16
	scope  string // slot, name and a zero byte: the start of the keys of sets, unique keys and jobs
	exists bool
	woken  bool // wake has emitted its event
	forced bool // the command may end leases that are still valid
	copied int  // bytes of parent outputs copied so far; see inlineBytes
	effort int  // see maxEffort

	offeredTo string // the dead-letter queue, once the command has offered it a message
}

// openQueue returns the named queue. If the queue does not exist, it returns an empty one, which save creates.
func openQueue(r message.Reader, name string) (*queue, error) {
	q := &queue{r: r, now: int64(r.Now()), slot: routing.Slot(name)}
	q.scope = slotKey(q.slot) + name + "\x00"
	q.tx, _ = r.(*fsm.Tx)

	var err error
	if q.Queue, err = queueRows.GetNoCopy(r, q.key()); err != nil {
		return nil, err
	}

	if q.exists = q.Queue != nil; q.exists {
		return q, nil
	}

	q.Queue = emptyQueue(name)
	if !q.atMessagesLevel() {
		return q, nil
	}

	issued, err := counters.GetNoCopy(r, slotKey(q.slot))
	if issued != nil {
		q.CreatedAfter = taskID(issued.Task, q.slot)
	}
	return q, err
}

// queueRequest is a request that names a queue.
type queueRequest interface{ GetQueue() string }

// onQueue returns the operation that calls f with the queue that the request names. From is *fsm.Tx for a command, and *fsm.View
// for a query.
func onQueue[From message.Reader, Req queueRequest, Resp any](f func(*queue, Req) (Resp, error)) func(From, Req) (Resp, error) {
	return func(from From, req Req) (none Resp, _ error) {
		q, err := openQueue(from, req.GetQueue())
		if err != nil {
			return none, err
		}
		return f(q, req)
	}
}

func emptyQueue(name string) *state.Queue {
	return &state.Queue{
		Name: name, Settings: &state.Settings{}, Totals: &state.Events{},
		Depth: make([]uint32, numStates), ReadyByPriority: make([]uint32, numPriorities),
	}
}

// atRulesLevel reports whether this is a command that runs at feature level fsm.RulesLevel or later. It is false in queries.
func (q *queue) atRulesLevel() bool { return q.tx != nil && q.tx.Level() >= fsm.RulesLevel }

// atMessagesLevel reports whether this is a command that runs at feature level fsm.MessagesLevel or later. It is false in queries.
func (q *queue) atMessagesLevel() bool { return q.tx != nil && q.tx.Level() >= fsm.MessagesLevel }

// errorHint returns text, which is a suffix for an error message, or "" at feature levels below fsm.RulesLevel. Nodes at feature
// level 4 hash the wording of stored errors, so after a rollback to that level, different wording would make a replica look corrupt.
func (q *queue) errorHint(text string) string {
	if !q.atRulesLevel() {
		return ""
	}
	return text
}

func (q *queue) key() string { return q.scope[:len(q.scope)-1] }

// save marks the queue's row for writing. Changes that the same command makes to the row afterwards are written too.
func (q *queue) save() {
	if !q.exists && q.tx.Level() >= fsm.IsolationLevel {
		q.HasBuiltinQuota = true
	}
	q.exists = true
	queueRows.PutNoCopy(q.tx, q.key(), q.Queue)
}

// wake emits an event with the queue's name, at most once, so that long-polling workers check the queue again.
func (q *queue) wake() {
	if !q.woken {
		q.woken = true
		q.tx.Emit([]byte(q.Name))
	}
}

func (q *queue) set(kind setKind) ordered.Set { return q.subset(kind, "") }

func (q *queue) subset(kind setKind, name string) ordered.Set {
	return ordered.Set(setPrefix + q.scope + string([]byte{byte(kind)}) + name)
}

func (q *queue) laneSet(typ *state.TaskType, lane *state.Lane) ordered.Set {
	return q.subset(setLane, laneName(typ.Name, lane.Number))
}

func laneName(typ string, number uint32) string { return strconv.Itoa(int(number)) + " " + typ }

// task returns a task whose id or position was found in one of the queue's ordered sets. A missing row means corruption.
func (q *queue) task(id uint64) (*state.Task, error) {
	t, err := tasks.GetNoCopy(q.r, idKey(id))
	if t != nil || err != nil {
		return t, err
	}

	position, err := positions.GetNoCopy(q.r, idKey(id))
	if position != nil {
		t, err = tasks.GetNoCopy(q.r, idKey(position.Task))
	}
	if t == nil && err == nil {
		err = fmt.Errorf("%w: task %d is in an ordered set but has no row", fsm.ErrCorrupt, id)
	}
	return t, err
}

// openTask returns a task and its queue. It returns NotFound if name is set and is not the task's queue, or if the patterns in
// within do not allow that queue.
func openTask(r message.Reader, id uint64, name string, within ...string) (*queue, *state.Task, error) {
	t, err := tasks.GetNoCopy(r, idKey(id))
	if err != nil {
		return nil, nil, err
	}
	if t == nil || (name != "" && name != t.Queue) || !pattern.Allows(within, t.Queue) {
		return nil, nil, fsm.Errorf(fsm.NotFound, "task %d not found", id)
	}

	q, err := openQueue(r, t.Queue)
	return q, t, err
}
