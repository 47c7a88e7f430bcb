package fsm

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// Built-in operations (type 0) that restore a backup; package rpc/operations/restore drives them. A restore fences the
// data types that it restores, which blocks their commands, queries and sweeps. It then clears the rows of earlier
// attempts, loads the rows of the backup, and commits. Except for opLoad, the operations take and return a Restore.
const (
	OpBeginRestore  = 1  // fences Types, or takes over from an earlier attempt
	OpClear         = 2  // deletes some rows of the fenced types; enters the phase Loading when none are left
	opLoad          = 3  // see Load
	OpCommitRestore = 4  // lifts the fence
	OpEndRestore    = 5  // records in the catalog that all shards have committed
	OpResume        = 6  // clears Held, and updates Restored from the request
	OpInspect       = 64 // returns the state; Occupied lists the requested types that have data
)

// Phase is the progress of a restore in one Raft group. The values are stored and must not change.
type Phase uint8

// The phases.
const (
	Idle      Phase = 0
	Clearing  Phase = 1
	Loading   Phase = 2
	Failed    Phase = 3 // a row was rejected, so the attempt cannot be committed
	Committed Phase = 4
)

// maxBase is the largest Restore.Base. Some ids are computed as Tx.Index times MaxOps, and this limit keeps them from overflowing.
const maxBase = 1 << 53

// Restore is the state of the last restore in a group. It is stored as JSON.
type Restore struct {
	Backup string `json:",omitempty"`
	// Attempt increases with each run and acts as a fencing token: commands of other attempts are rejected.
	Attempt uint64 `json:",omitempty"`
	Phase   Phase  `json:",omitempty"`
	// Types are the numbers of the data types being restored, in ascending order. They are fenced until the commit.
	Types []uint8 `json:",omitempty"`
	// Base is added to log indexes, so that ids made from Tx.Index are greater than all restored ones.
	Base uint64 `json:",omitempty"`
	// Held is true while calls to external services are suspended for all data types. It is only used while PerType is false.
	Held bool `json:",omitempty"`

	// PerType is true once Restored lists all data types that came from a backup. Restores below IsolationLevel did not record
	// their data types. PerType and Restored are set only in the catalog; read them with ForType.
	PerType  bool           `json:",omitempty"`
	Restored []RestoredType `json:",omitempty"`

	Cursor   []byte  `json:",omitempty"` // where OpClear continues
	Loads    uint64  `json:",omitempty"` // Load.Number of the last Load command
	Pieces   uint8   `json:",omitempty"` // number of stored pieces of an incomplete Load
	Occupied []uint8 `json:",omitempty"` // only in the result of OpInspect
}

// RestoredType is the state of a data type that came from a backup.
type RestoredType struct {
	ID uint8
	// Held is true while the type must not call external services.
	Held bool `json:",omitempty"`
	// DropBefore, if not 0, is a cutoff: held deliveries that were due before it are dropped instead of sent.
	DropBefore Time `json:",omitempty"`
	// Sources lists the bucket folders that contain objects written by a backed-up cluster and inherited by this type.
	Sources []ObjectSource `json:",omitempty"`
}

// ObjectSource says which bucket has the objects of a folder.
type ObjectSource struct {
	Folder string `json:",omitempty"`
	// Bucket is a value like that of --bucket. Empty means the node's own --bucket.
	Bucket string `json:",omitempty"`
	// Via is the id of the backed-up cluster if that cluster had itself inherited the folder. Otherwise it is empty.
	Via string `json:",omitempty"`
}

// ForType returns the restore state of a data type. r must be the catalog's Restore. restored is false if the type's data did
// not come from a backup.
func (r *Restore) ForType(typeID uint8) (_ RestoredType, restored bool) {
	if !r.PerType {
		// The restore did not record its types, so assume all of them. Their objects are in the cluster's own bucket.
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

// mergeRestoredTypes merges the per-type entries of req into r, replacing existing entries for the same data types.
func (r *Restore) mergeRestoredTypes(req *Restore) {
	if !req.PerType {
		return
	}
	r.PerType = true
	r.Held = false

	// Copy on write, because copies of the state may share the old slice.
	r.Restored = slices.Clone(r.Restored)
	for _, next := range req.Restored {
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

// IsFenced reports whether a data type is being restored.
func (r *Restore) IsFenced(typeID uint8) bool {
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

// KeyRange is the range of keys from Lower up to, but not including, Upper.
type KeyRange struct{ Lower, Upper string }

// RestoreHooks describes a shared data type: one that the cluster still needs during a restore, such as the catalog. A shared
// type is never fenced, and its Type.Load merges the rows of the backup with the existing rows.
type RestoreHooks struct {
	// KeyRanges lists the rows that the shared type keeps on behalf of other data types, keyed by the other type's ID. A
	// restore treats these rows as data of the other type, and clears them together with its rows.
	KeyRanges map[uint8][]KeyRange
	// Begin can reject a restore by returning an error. It is not called for an attempt that only aborts an earlier one.
	// It may be nil.
	Begin func(tx *Tx) error
	// Commit is called before the fence is lifted. It may be nil.
	Commit func(tx *Tx) error
}

const restoringMessage = "this data type is being restored from a backup: try again when the restore has finished"

// CheckFence returns a Restoring error if the given data type is being restored. Only shared types (those with RestoreHooks)
// need to call it.
func (tx *Tx) CheckFence(typeID uint8) error {
	if tx.m.restore.IsFenced(typeID) {
		return Errorf(Restoring, restoringMessage)
	}
	return nil
}

// Restoring reports whether a restore is in progress in this group.
func (tx *Tx) Restoring() bool { return tx.m.restore.Phase != Idle }

// fenced reports whether commands, queries and sweeps of a type must not run.
func (r *Registry) fenced(state *Restore, typeID uint8) bool {
	return state.IsFenced(typeID) && r.byID[typeID] != nil && r.byID[typeID].RestoreHooks == nil
}

// restoreOps returns the built-in operations except OpSplitState, indexed by number.
func (r *Registry) restoreOps() []Op {
	ops := make([]Op, OpInspect+1)
	for _, op := range []Op{
		Command(OpBeginRestore, "begin_restore", beginRestore).Essential(),
		Command(OpClear, "clear", clearSome).Essential(),
		Command(opLoad, "load", load),
		Command(OpCommitRestore, "commit_restore", commitRestore).Essential(),
		Command(OpEndRestore, "end_restore", endRestore).Essential(),
		Command(OpResume, "resume", resume).Essential(),
		Command(opFreeRecords, "free_records", freeRecords).Essential().Since(FairShareLevel),
		Command(opEcho, "echo", echo).Essential().Since(IdempotencyLevel),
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

// dropRows writes the dirty rows to the batch and empties the row cache, so that cached rows cannot shadow direct writes.
func (m *Machine) dropRows() {
	m.encodeSome(allRows)
	for i := range m.rows.types {
		m.batchWrites += m.rows.flush(&m.rows.types[i], m.batch)
	}
	m.rows = newRowCache(m.reg.memory.rows)
}

// CheckAttempt returns a Conflict error unless attempt is the current attempt and the restore is in one of the given phases.
func (r *Restore) CheckAttempt(attempt uint64, phases ...Phase) error {
	if attempt != r.Attempt {
		return Errorf(Conflict, "another restore has taken over")
	}
	if !slices.Contains(phases, r.Phase) {
		return Errorf(Conflict, "the restore has failed or skipped a step: run it again")
	}
	return nil
}

func (r *Registry) inspect(v *View, req *Restore) (Restore, error) {
	state, err := ReadRestore(v.reader)
	if err == nil {
		state.Occupied, err = r.occupied(v.reader, &state, req.Types)
	}
	return state, err
}

// beginRestore implements OpBeginRestore. The types that earlier attempts fenced stay fenced and will be cleared, so a new
// attempt that lists no types and loads no rows undoes the earlier attempts.
func beginRestore(tx *Tx, req *Restore) (Restore, error) {
	m := tx.m
	old := m.restore

	switch {
	case req.Attempt <= old.Attempt:
		return old, Errorf(Conflict, "another restore has taken over")
	case old.Phase == Committed:
		return old, Errorf(Conflict, "another restore is just finishing")
	case req.Base > maxBase:
		return old, Errorf(Invalid, "the backup has an impossible log index")
	}

	for i := range m.reg.types {
		if t := &m.reg.types[i]; t.RestoreHooks != nil && t.RestoreHooks.Begin != nil && len(req.Types) > 0 {
			tx.typeID = t.ID
			if err := t.RestoreHooks.Begin(tx); err != nil {
				return old, err
			}
		}
	}

	m.dropRows()
	occupied, err := m.reg.occupied(m.batch, &old, req.Types)
	if err != nil {
		return old, err
	}
	if len(occupied) > 0 {
		return old, Errorf(Conflict, "a client has written data while the restore began: undo it with holdfast backup abort")
	}

	types := slices.Concat(old.Types, req.Types)
	slices.Sort(types)

	m.restore = Restore{
		Backup: req.Backup, Attempt: req.Attempt, Phase: Clearing, Types: slices.Compact(types), Base: max(old.Base, req.Base),
		Held: old.Held, PerType: old.PerType, Restored: old.Restored,
	}

	m.restore.mergeRestoredTypes(req)
	return m.saveRestore(), nil
}

// commitRestore implements OpCommitRestore. It enters the phase given in the request: Committed in the catalog, whose
// commit decides the outcome for all groups, and Idle in a shard.
func commitRestore(tx *Tx, req *Restore) (Restore, error) {
	m := tx.m
	state := &m.restore
	if err := state.CheckAttempt(req.Attempt, Loading, Committed, Idle); err != nil {
		return *state, err
	}
	if state.Phase != Loading { // already committed
		return *state, nil
	}

	m.dropRows()
	for i := range m.reg.types {
		if t := &m.reg.types[i]; t.RestoreHooks != nil && t.RestoreHooks.Commit != nil {
			tx.typeID = t.ID
			if err := t.RestoreHooks.Commit(tx); err != nil {
				return *state, err
			}
		}
	}

	state.Phase = req.Phase
	state.Held = state.Held || req.Held
	if state.Phase == Idle {
		state.Types = nil
	}

	state.mergeRestoredTypes(req)
	return m.saveRestore(), nil
}

func endRestore(tx *Tx, req *Restore) (Restore, error) {
	if err := tx.m.restore.CheckAttempt(req.Attempt, Committed, Idle); err != nil {
		return Restore{}, err
	}
	tx.m.restore.Phase = Idle
	tx.m.restore.Types = nil
	return tx.m.saveRestore(), nil
}

func resume(tx *Tx, req *Restore) (Restore, error) {
	if tx.m.restore.Phase != Idle {
		return Restore{}, Errorf(Conflict, "the restore is unfinished: wait for it, or run it again")
	}
	tx.m.restore.Held = false
	tx.m.restore.mergeRestoredTypes(req)
	return tx.m.saveRestore(), nil
}
