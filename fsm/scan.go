package fsm

import "github.com/holdfastdb/holdfast/storage/kv"

// typeSet is a set of data types, indexed by Type.ID.
type typeSet [256]bool

// touch records that the batch changes a key, for Machine.NeedsFlush. Changes to the machine's own keys are ignored, except for the
// restore state, which affects every query.
func (m *Machine) touch(key []byte) {
	if key[0] != 0 || string(key) == KeyRestore {
		m.touchedTypes[key[0]] = true
	}
}

// NeedsFlush reports whether the queries could depend on a change whose commit to the store has not started. If it returns
// false, Registry.Scan can serve the queries from the store without a flush. NeedsFlush must not run concurrently with Apply.
func (m *Machine) NeedsFlush(calls []Call) bool {
	changed := func(typeID uint8) bool {
		return m.touchedTypes[typeID] || (m.frozenBatch != nil && m.frozenTouched[typeID])
	}
	for _, call := range calls {
		// Built-in queries may read any type, unless they are point queries.
		if op, _ := m.reg.Lookup(call.Type, call.Op); changed(call.Type) || (call.Type == 0 && !op.Point) {
			return true
		}
	}
	return changed(0) || m.failed != nil
}

// Query runs read-only calls on a consistent view of a shard and returns the view's position.
func (r *Registry) Query(reader kv.Reader, calls []Call) ([]Result, Applied, error) {
	return r.Scan(reader, Applied{}, calls)
}

// Scan is like Query, for a view that may lag behind the log position given as at. The log entries between the two positions
// must not have changed anything that the calls read; see Machine.NeedsFlush. The calls run at the later of the two positions,
// which Scan returns.
func (r *Registry) Scan(reader kv.Reader, at Applied, calls []Call) ([]Result, Applied, error) {
	applied, err := ReadApplied(reader)
	if err != nil {
		return nil, Applied{}, err
	}
	if at.Index > applied.Index {
		applied = at
	}

	restore, err := ReadRestore(reader)
	if err != nil {
		return nil, Applied{}, err
	}

	view := &View{reader: reader, now: applied.Time, reg: r, lastSplit: applied.LastSplit, rewinding: applied.Rewinding()}
	results, err := r.query(view, &restore, calls)
	return results, applied, err
}
