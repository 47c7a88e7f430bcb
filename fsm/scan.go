package fsm

import "github.com/holdfastdb/holdfast/storage/kv"

// typeSet has an entry for each data type's number.
type typeSet [256]bool

// touch notes that the batch changes a key. Of the machine's own keys, queries read only the restore.
func (m *Machine) touch(key []byte) {
	if key[0] != 0 || string(key) == KeyRestore {
		m.touched[key[0]] = true
	}
}

// Unstored reports whether queries could read a change whose commit has not begun. If not, they need no flush: Scan can
// answer them from the store. It must not run concurrently with Apply.
func (m *Machine) Unstored(calls []Call) bool {
	changed := func(typeID uint8) bool { return m.touched[typeID] || (m.sealed != nil && m.sealedTouched[typeID]) }
	for _, call := range calls {
		// The machine's own queries may read any type, unless they are point queries.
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

// Scan is like Query, for a view that may end before a position. The entries in between must not have changed what the
// calls read; see Machine.Unstored. It returns the later of the two positions.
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

	results, err := r.query(&View{reader: reader, now: applied.Time, reg: r, half: applied.Half, rewinding: applied.Rewinding()}, &restore, calls)
	return results, applied, err
}
