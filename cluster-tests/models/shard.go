package models

import (
	"cmp"
	"container/heap"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Shard is the reference model of one shard. It models exactly-once execution, expiry and shard time, and delegates
// commands to the models of the data types. It never discards anything, so any operation in a history can be looked up.
type Shard struct {
	ID           uint32
	Models       map[uint8]Model
	modelsByName map[string]Model // by the name of the data type
	unmodeled    [256]*fsm.Type   // by type ID: state machines of types without a model, whose commands are skipped

	Index uint64   // index of the last applied entry
	Now   fsm.Time // shard time
	// OldRules is set if the last log entry was written at a feature level below fsm.RulesLevel; see ExecContext.OldRules.
	OldRules bool
	level    int // the feature level of the last log entry
	// CommittedBy is the commit time of the next entry, as an offset from the start of the history. Set it before calling Apply.
	CommittedBy time.Duration

	// Parent is the shard that this one was split from, at log index SplitIndex. It is nil for the initial shards.
	Parent     *Shard
	SplitIndex uint64
	Children   []*Shard
	// OneShots holds the executed commands of each one-shot client (see fsm.OneShotClientID), excluding placeholders and moved
	// commands.
	OneShots map[[16]byte][]Execution
	// Moved holds, for each frame, the positions of the commands that were rejected because a split had moved their slots.
	Moved map[FrameID][]int
	// Senders maps the client ID of a forwarded frame to the client that originally sent it.
	Senders map[[16]byte][16]byte

	types          []Type
	slots          fsm.SlotRange
	clients        map[[16]byte]*window    // client windows, by client ID
	sweepQueue     dueRows                 // keys that are scheduled for an expiry sweep
	scheduled      map[dueRow]bool         // the set of rows in sweepQueue
	executedFrames map[FrameID][]Execution // the executed commands of each frame
	violations     []string                // violations of exactly-once execution
}

// FrameID identifies a frame.
type FrameID struct {
	Client [16]byte
	Seq    uint64
}

// window models a client window: the client's most recent frames, which a shard keeps to deduplicate retries. It is indexed by
// sequence number modulo fsm.MaxWindow.
type window [fsm.MaxWindow]fsm.Frame

// NewShard returns an empty shard.
func NewShard(types []Type, id uint32) *Shard {
	s := &Shard{
		ID: id, Models: make(map[uint8]Model), modelsByName: make(map[string]Model), clients: make(map[[16]byte]*window), scheduled: make(map[dueRow]bool),
		executedFrames: make(map[FrameID][]Execution), OneShots: make(map[[16]byte][]Execution), Moved: make(map[FrameID][]int),
		types: types, slots: AllSlots(),
	}

	for _, t := range types {
		if t.Model != nil {
			m := t.Model()
			s.Models[t.ID], s.modelsByName[t.Name] = m, m
		} else if t.ID != 0 {
			s.unmodeled[t.ID] = new(t.Machine())
		}
	}
	return s
}

// ModelFor returns the model of the operation's data type, or nil if there is none.
func (s *Shard) ModelFor(op *history.Op) Model { return s.modelsByName[op.Input.DataType()] }

// Executions returns the executed commands of a frame, or nil if the frame was not executed.
func (s *Shard) Executions(id FrameID) []Execution { return s.executedFrames[id] }

// Rows returns the number of rows by data type.
func (s *Shard) Rows() map[uint8]int {
	rows := make(map[uint8]int)
	for id, m := range s.Models {
		rows[id] = m.Rows()
	}
	return rows
}

// SweepLag returns how long the oldest expired row has waited for a sweep.
func (s *Shard) SweepLag() time.Duration {
	if len(s.sweepQueue) == 0 {
		return 0
	}
	return time.Duration(max(s.Now-s.sweepQueue[0].at, 0)) * time.Millisecond
}

// InvariantViolations describes the invariant violations of the shard and its models.
func (s *Shard) InvariantViolations() []string {
	all := s.violations
	for _, m := range s.Models {
		if checker, ok := m.(InvariantChecker); ok {
			all = append(all, checker.BrokenInvariants()...)
		}
	}
	return all
}

// Apply executes the next entry. data is empty for Raft's internal entries.
func (s *Shard) Apply(index uint64, data []byte) error {
	if index != s.Index+1 {
		return fmt.Errorf("entry %d comes after entry %d: the log has a gap", index, s.Index)
	}

	s.Index = index
	if len(data) == 0 {
		return nil
	}

	e, err := fsm.DecodeEntry(data)
	if err != nil {
		return fmt.Errorf("entry %d: %w", index, err)
	}

	s.Now = max(s.Now, e.Time)
	s.OldRules = e.Level < fsm.RulesLevel
	s.level = e.Level
	if e.Kind == fsm.Sweep {
		s.sweep()
		return nil
	}

	if e.Kind == fsm.Split {
		return s.split(e.Split)
	}

	executed := 0
	offset := 0
	for i := range e.Frames {
		f := &e.Frames[i]
		if s.admit(f) {
			if err := s.execute(f, executed, offset); err != nil {
				return fmt.Errorf("entry %d: %w", index, err)
			}
			executed += len(f.Calls)
		}
		offset += len(f.Calls)
	}

	return nil
}

// admit reports whether a frame should be executed. If not, the real shard either rejects the frame, or responds with
// the results that it stored when it first executed the frame.
func (s *Shard) admit(f *fsm.Frame) bool {
	if fence, ok := s.clients[f.Fence.Request]; ok && f.Fence.Token <= fence.acked() {
		return false
	}

	// A frame without a client ID is not deduplicated.
	if f.Client == [16]byte{} {
		return f.Deadline == 0 || s.Now <= f.Deadline
	}

	w, known := s.clients[f.Client]
	if !known {
		return s.Now <= f.Deadline && len(s.clients) < fsm.MaxClients
	}

	// The frame must be new, within its deadline, and must not evict a frame that the client may still retry.
	acked := w.acked()
	evictedSeq := w[f.Seq%fsm.MaxWindow].Seq // the frame that f replaces in the window
	return f.Seq > acked && evictedSeq < f.Seq && s.Now <= f.Deadline && evictedSeq <= max(acked, f.AckUpTo)
}

// execute runs the commands of an admitted frame. executedBefore is the number of commands that the entry has executed so far,
// and offset is the frame's offset among all commands of the entry, including those of frames that were not admitted.
func (s *Shard) execute(f *fsm.Frame, executedBefore, offset int) error {
	id := FrameID{f.Client, f.Seq}
	if f.Client != [16]byte{} && f.Retention == 0 && s.hasExecuted(id) {
		s.violations = append(s.violations, fmt.Sprintf("shard %d: frame %d of client %x is executed again at entry %d", s.ID, f.Seq, f.Client, s.Index))
	}

	sender := cmp.Or(s.Senders[f.Client], f.Client)
	done := make([]Execution, 0, len(f.Calls))
	var moved []int
	for i, call := range f.Calls {
		x := Execution{Shard: s.ID, Index: s.Index, Place: offset + i, Time: s.Now, Call: call, Result: fsm.Result{Code: fsm.Skipped}}
		if machine := s.unmodeled[call.Type]; machine != nil {
			if s.hasMoved(machine, call) {
				moved = append(moved, i)
			}
		} else if call.IsEcho() {
			x.Result = fsm.Result{Body: call.Body}
		} else if call.Type != 0 || call.Op != 0 {
			m := s.Models[call.Type]
			if m == nil {
				return fmt.Errorf("no model of data type %d", call.Type)
			}

			var err error
			if !s.mayExecute(&x) {
				x.Result.Code = fsm.Moved
				moved = append(moved, i)
			} else if x.Result, err = m.Apply(s.execContext(call.Type, executedBefore+i, sender), call); err != nil {
				return err
			}
		}
		done = append(done, x)
	}

	if len(moved) > 0 {
		s.Moved[id] = append(s.Moved[id], moved...)
	}
	if f.Client == [16]byte{} {
		return nil
	}

	if isOneShot(f.Client) {
		if len(done) == 1 && len(moved) == 1 {
			return nil // nothing was executed, so the sequence number can be reused
		}

		for _, x := range done {
			if x.Executed() {
				s.OneShots[f.Client] = append(s.OneShots[f.Client], x)
			}
		}
	}

	s.executedFrames[id] = done
	w, known := s.clients[f.Client]
	if !known {
		w = &window{}
		s.clients[f.Client] = w
	}

	w[f.Seq%fsm.MaxWindow] = fsm.Frame{Seq: f.Seq, AckUpTo: f.AckUpTo, Deadline: f.Deadline, Retention: f.Retention}
	if !known {
		s.scheduleSweep(0, string(f.Client[:]), w.expiresAt())
	}
	return nil
}

// acked returns the highest sequence number that the client has acknowledged.
func (w *window) acked() (acked uint64) {
	for i := range w {
		acked = max(acked, w[i].AckUpTo)
	}
	return acked
}

// expiresAt returns when the client window may be deleted.
func (w *window) expiresAt() (at fsm.Time) {
	for i := range w {
		switch f := &w[i]; {
		case f.Seq == 0:
		case f.Retention == 0:
			at = max(at, f.Deadline+2*fsm.MaxDeadline)
		default:
			at = max(at, f.Deadline+fsm.Time(f.Retention))
		}
	}
	return at
}

// execContext returns the execution context for the command at position op of the current entry.
func (s *Shard) execContext(typeID uint8, op int, client [16]byte) *ExecContext {
	return &ExecContext{
		Index: s.Index, Op: op, Now: s.Now, Client: client, CommittedBy: s.CommittedBy, OldRules: s.OldRules, Level: s.level,
		expire: func(key string, at fsm.Time) { s.scheduleSweep(typeID, key, at) },
		cancel: func(key string, at fsm.Time) { s.cancelSweep(dueRow{at, typeID, key}) },
	}
}

// dueRow is a key that is scheduled for an expiry sweep. A typeID of 0 means that the row is a client window, and that key
// is the client ID.
type dueRow struct {
	at     fsm.Time
	typeID uint8
	key    string
}

// scheduleSweep schedules a sweep of key at or after at. Scheduling the same key for the same time again has no effect.
func (s *Shard) scheduleSweep(typeID uint8, key string, at fsm.Time) {
	row := dueRow{max(at, s.Now), typeID, key}
	if !s.scheduled[row] {
		s.scheduled[row] = true
		heap.Push(&s.sweepQueue, row)
	}
}

func (s *Shard) cancelSweep(row dueRow) {
	if s.scheduled[row] {
		delete(s.scheduled, row)
		heap.Remove(&s.sweepQueue, slices.Index(s.sweepQueue, row))
	}
}

// sweep expires the keys that are due, earliest first, up to fsm.MaxSweep per entry.
func (s *Shard) sweep() {
	var rows []dueRow
	for len(rows) < fsm.MaxSweep && len(s.sweepQueue) > 0 && s.sweepQueue[0].at <= s.Now {
		row := heap.Pop(&s.sweepQueue).(dueRow)
		delete(s.scheduled, row)
		rows = append(rows, row)
	}

	for _, row := range rows {
		if row.typeID != 0 {
			s.Models[row.typeID].(Sweeper).Sweep(s.execContext(row.typeID, 0, [16]byte{}), row.key)
			continue
		}

		// Type 0 is a client window. Later frames may have extended its lifetime.
		id := [16]byte([]byte(row.key))
		if w := s.clients[id]; w == nil {
			continue
		} else if at := w.expiresAt(); at > s.Now {
			s.scheduleSweep(0, row.key, at)
		} else {
			delete(s.clients, id)
		}
	}
}

// dueRows is a heap, ordered by time, then type, then key.
type dueRows []dueRow

func (d dueRows) Len() int      { return len(d) }
func (d dueRows) Swap(i, j int) { d[i], d[j] = d[j], d[i] }
func (d dueRows) Less(i, j int) bool {
	a := &d[i]
	b := &d[j]
	switch {
	case a.at != b.at:
		return a.at < b.at
	case a.typeID != b.typeID:
		return a.typeID < b.typeID
	}
	return a.key < b.key
}
func (d *dueRows) Push(x any) { *d = append(*d, x.(dueRow)) }
func (d *dueRows) Pop() any {
	old := *d
	row := old[len(old)-1]
	*d = old[:len(old)-1]
	return row
}
