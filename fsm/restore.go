package fsm

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// Operations of the machine itself, which has type number 0. Except for opLoad, they take and return a Restore.
const (
	OpBeginRestore  = 1  // fences Types, or takes over from an earlier attempt
	OpClear         = 2  // deletes some rows of the fenced types; the phase is Loading when none is left
	opLoad          = 3  // see Load
	OpCommitRestore = 4  // lifts the fence
	OpEndRestore    = 5  // notes in the catalog that all shards have committed
	OpResume        = 6  // clears Held, and replaces entries of Restored
	OpInspect       = 64 // returns the state, with the requested types that have data as Occupied
)

// Phase is how far a restore has come in a group. The values are stored.
type Phase uint8

// The phases.
const (
	Idle      Phase = 0
	Clearing  Phase = 1
	Loading   Phase = 2
	Failed    Phase = 3 // a row was refused, so the attempt cannot be committed
	Committed Phase = 4
)

// maxBase leaves room for ids that multiply Tx.Index by MaxOps.
const maxBase = 1 << 53

// Restore is the state of the last restore in a group. It is stored as JSON.
type Restore struct {
	Backup string `json:",omitempty"`
	// Attempt grows with each run. Commands of other attempts are refused.
	Attempt uint64 `json:",omitempty"`
	Phase   Phase  `json:",omitempty"`
	// Types are the numbers of the data types, in ascending order. They are fenced until the commit.
	Types []uint8 `json:",omitempty"`
	// Base is added to log indexes, so that ids made from Tx.Index are greater than all restored ones.
	Base uint64 `json:",omitempty"`
	// Held is true while no data type may call other services. It is only used while PerType is false.
	Held bool `json:",omitempty"`

	// PerType is true once Restored lists all data types that came from a backup. Restores below IsolationLevel did not
	// record them. Only the catalog has these two fields; read them with Of.
	PerType  bool           `json:",omitempty"`
	Restored []RestoredType `json:",omitempty"`

	Cursor   []byte  `json:",omitempty"` // where OpClear continues
	Loads    uint64  `json:",omitempty"` // number of the last Load
	Pieces   uint8   `json:",omitempty"` // stored pieces of an incomplete Load
	Occupied []uint8 `json:",omitempty"` // only in the result of OpInspect
}

// RestoredType is the state of a data type that came from a backup.
type RestoredType struct {
	ID uint8
	// Held is true while the type must not call other services.
	Held bool `json:",omitempty"`
	// DropBefore is 0, or the time before which held deliveries must have been due to be dropped instead of sent.
	DropBefore Time `json:",omitempty"`
	// Sources has an entry for each folder from which the type has inherited objects.
	Sources []ObjectSource `json:",omitempty"`
}

// ObjectSource says which bucket has the objects of a folder.
type ObjectSource struct {
	Folder string `json:",omitempty"`
	// Bucket is a value like that of --bucket. Empty means the node's own --bucket.
	Bucket string `json:",omitempty"`
	// Via is the id of the cluster of the backup if that had itself inherited the folder, and is empty otherwise.
	Via string `json:",omitempty"`
}

// Of returns the state of a data type, given the catalog's Restore. restored is false if its data did not come from a backup.
func (r *Restore) Of(typeID uint8) (_ RestoredType, restored bool) {
	if !r.PerType {
		// It is unknown which types were restored, so all count. Their objects are in the cluster's own bucket.
		if r.Backup == "" && !r.Held {
			return RestoredType{ID: typeID}, false
		}
		return RestoredType{ID: typeID, Held: r.Held, Sources: []ObjectSource{{}}}, true
	}

	for _, t := range r.Restored {
		if t.ID == typeID {
			return t, true
		}
	}
	return RestoredType{ID: typeID}, false
}

// record adds or replaces the entries that a command has for single data types.
func (r *Restore) record(q *Restore) {
	if !q.PerType {
		return
	}
	r.PerType = true
	r.Held = false

	// Views of the state may share the old slice.
	r.Restored = slices.Clone(r.Restored)
	for _, next := range q.Restored {
		r.Restored = slices.DeleteFunc(r.Restored, func(t RestoredType) bool { return t.ID == next.ID })
		r.Restored = append(r.Restored, next)
	}
}

// Append appends the encoding.
func (r Restore) Append(dst []byte) []byte {
	text, _ := json.Marshal(r) // cannot fail with these fields
	return append(dst, text...)
}

// Decode decodes what Append encoded.
func (r *Restore) Decode(b []byte) error {
	if json.Unmarshal(b, r) != nil {
		return fmt.Errorf("%w: state of a restore", ErrCorrupt)
	}
	return nil
}

// Fences reports whether a data type is being restored.
func (r *Restore) Fences(typeID uint8) bool {
	return slices.Contains(r.Types, typeID) && r.Phase != Committed
}

// ReadRestore reads the state of the last restore from a view of a group. It is zero if there was none.
func ReadRestore(r kv.Reader) (state Restore, _ error) {
	value, err := r.Get([]byte(KeyRestore))
	if errors.Is(err, kv.ErrNotFound) {
		return state, nil
	}
	if err == nil {
		err = state.Decode(value)
	}
	return state, err
}

// Span is the range of keys from Lower up to, but not including, Upper.
type Span struct{ Lower, Upper string }

// Shared describes a type that the cluster needs during a restore. It is never fenced, and its Load merges rows.
type Shared struct {
	// Spans are the rows that it keeps for other types, by their numbers. They count as data of these
	// types and are cleared with them.
	Spans map[uint8][]Span
	// Begin can refuse a restore. It is not called for an attempt that only undoes another one. It may be nil.
	Begin func(tx *Tx) error
	// Commit is called before the fence is lifted. It may be nil.
	Commit func(tx *Tx) error
}

const restoring = "this data type is being restored from a backup: try again when the restore has finished"

// Fence returns an error while a data type is being restored. Only shared types need to ask.
func (tx *Tx) Fence(typeID uint8) error {
	if tx.m.restore.Fences(typeID) {
		return Errorf(Restoring, restoring)
	}
	return nil
}

// Restoring reports whether a restore is unfinished in this group.
func (tx *Tx) Restoring() bool { return tx.m.restore.Phase != Idle }

// fenced reports whether commands, queries and sweeps of a type must not run.
func (r *Registry) fenced(state *Restore, typeID uint8) bool {
	return state.Fences(typeID) && r.byID[typeID] != nil && r.byID[typeID].Shared == nil
}

// restoreOps returns the machine's own operations, by number.
func (r *Registry) restoreOps() []Op {
	ops := make([]Op, OpInspect+1)
	for _, op := range []Op{
		Command(OpBeginRestore, "begin_restore", beginRestore).Essential(),
		Command(OpClear, "clear", clearSome).Essential(),
		Command(opLoad, "load", load),
		Command(OpCommitRestore, "commit_restore", commitRestore).Essential(),
		Command(OpEndRestore, "end_restore", endRestore).Essential(),
		Command(OpResume, "resume", resume).Essential(),
		Command(opFree, "free_records", free).Essential().Since(SharesLevel),
		QueryOp(OpInspect, "inspect", r.inspect),
	} {
		ops[op.Number] = op
	}

	return ops
}

func (m *Machine) saveRestore() Restore {
	m.set([]byte(KeyRestore), m.restore.Append(nil))
	return m.restore
}

// dropRows empties the cache of rows, so that it cannot hide direct writes.
func (m *Machine) dropRows() {
	m.encodeSome(-1)
	for i := range m.rows.types {
		m.direct += m.rows.flush(&m.rows.types[i], m.batch)
	}
	m.rows = newRowCache(m.reg.memory.rows)
}

// Expect returns an error unless an attempt is the current one and is in one of the phases.
func (r *Restore) Expect(attempt uint64, phases ...Phase) error {
	if attempt != r.Attempt {
		return Errorf(Conflict, "another restore has taken over")
	}
	if !slices.Contains(phases, r.Phase) {
		return Errorf(Conflict, "the restore has failed or skipped a step: run it again")
	}
	return nil
}

func (r *Registry) inspect(v *View, q *Restore) (Restore, error) {
	state, err := ReadRestore(v.reader)
	if err == nil {
		state.Occupied, err = r.occupied(v.reader, &state, q.Types)
	}
	return state, err
}

// beginRestore keeps the fences of earlier attempts. So an attempt without types and rows undoes them.
func beginRestore(tx *Tx, q *Restore) (Restore, error) {
	m, old := tx.m, tx.m.restore
	switch {
	case q.Attempt <= old.Attempt:
		return old, Errorf(Conflict, "another restore has taken over")
	case old.Phase == Committed:
		return old, Errorf(Conflict, "another restore is just finishing")
	case q.Base > maxBase:
		return old, Errorf(Invalid, "the backup has an impossible log index")
	}

	for i := range m.reg.types {
		if t := &m.reg.types[i]; t.Shared != nil && t.Shared.Begin != nil && len(q.Types) > 0 {
			tx.typeID = t.ID
			if err := t.Shared.Begin(tx); err != nil {
				return old, err
			}
		}
	}

	m.dropRows()
	occupied, err := m.reg.occupied(m.batch, &old, q.Types)
	if err != nil {
		return old, err
	}
	if len(occupied) > 0 {
		return old, Errorf(Conflict, "a client has written data while the restore began: undo it with holdfast backup abort")
	}

	types := slices.Concat(old.Types, q.Types)
	slices.Sort(types)

	m.restore = Restore{
		Backup: q.Backup, Attempt: q.Attempt, Phase: Clearing, Types: slices.Compact(types), Base: max(old.Base, q.Base), Held: old.Held,
		PerType: old.PerType, Restored: old.Restored,
	}

	m.restore.record(q)
	return m.saveRestore(), nil
}

// commitRestore enters the phase of the request: Committed in the catalog, which decides for all groups, and Idle in shards.
func commitRestore(tx *Tx, q *Restore) (Restore, error) {
	m, r := tx.m, &tx.m.restore
	if err := r.Expect(q.Attempt, Loading, Committed, Idle); err != nil || r.Phase != Loading {
		return *r, err
	}

	m.dropRows()
	for i := range m.reg.types {
		if t := &m.reg.types[i]; t.Shared != nil && t.Shared.Commit != nil {
			tx.typeID = t.ID
			if err := t.Shared.Commit(tx); err != nil {
				return *r, err
			}
		}
	}

	if r.Phase, r.Held = q.Phase, r.Held || q.Held; r.Phase == Idle {
		r.Types = nil
	}

	r.record(q)
	return m.saveRestore(), nil
}

func endRestore(tx *Tx, q *Restore) (Restore, error) {
	if err := tx.m.restore.Expect(q.Attempt, Committed, Idle); err != nil {
		return Restore{}, err
	}
	tx.m.restore.Phase = Idle
	tx.m.restore.Types = nil
	return tx.m.saveRestore(), nil
}

func resume(tx *Tx, q *Restore) (Restore, error) {
	if tx.m.restore.Phase != Idle {
		return Restore{}, Errorf(Conflict, "the restore is unfinished: wait for it, or run it again")
	}
	tx.m.restore.Held = false
	tx.m.restore.record(q)
	return tx.m.saveRestore(), nil
}
