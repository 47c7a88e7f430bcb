package fsm

import "cmp"

// memory limits what a machine keeps in memory. Apply writes all changes to the store when one of the limits is reached.
type memory struct {
	rows    []rowShare // in the order of Registry.Types
	clients int        // bytes of decoded windows
	changes int        // changed rows and direct writes that are not stored yet
	log     int        // bytes of log entries whose effects are not stored yet
}

// rowShare is the memory that is guaranteed to the decoded rows of a data type, in two generations.
type rowShare struct {
	typeID uint8
	bytes  int
}

// Budget limits the resources of one machine. It does not affect any outcome, so replicas may have different budgets.
type Budget struct {
	// Memory is roughly how many bytes the machine uses.
	Memory int
	// Weights divides the memory for rows among the data types, by Type.Name. The default weight is 1.
	Weights map[string]int
	// Unstored limits the bytes of log entries whose effects still need space in the store; 0 means 16 MiB.
	Unstored int
}

// SetBudget changes the machine's budget. It must not run concurrently with Apply. The cache shrinks as it is used. If it
// has twice the new size, it is dropped, because the shard may be idle.
func (m *Machine) SetBudget(b Budget) {
	m.reg = m.reg.WithBudget(b)
	m.budget.Store(m.reg)

	used := 0
	m.rows.most = 0
	for i, s := range m.reg.memory.rows {
		t := &m.rows.types[i]
		t.share = s.bytes / 2
		m.rows.most += t.share
		used += t.young.bytes + t.old.bytes
	}

	if used > 4*m.rows.most { // most is for one of two generations
		m.dropRows()
		m.publishCacheUse()
	}
}

// CacheUse is the estimated memory of the cached rows of one data type. Bytes exceeds Share while the type borrows.
type CacheUse struct {
	Type         string
	Bytes, Share int
}

// CacheUse returns the memory use of each data type. It may be called at any time.
func (m *Machine) CacheUse() []CacheUse {
	reg := m.budget.Load()
	uses := make([]CacheUse, len(m.cached))
	for i := range uses {
		uses[i] = CacheUse{Type: reg.types[i].Name, Bytes: int(m.cached[i].Load()), Share: reg.memory.rows[i].bytes}
	}
	return uses
}

func (m *Machine) publishCacheUse() {
	for i := range m.cached {
		t := &m.rows.types[i]
		m.cached[i].Store(int64(t.young.bytes + t.old.bytes))
	}
}

// defaultMemory is the limit of machines without Registry.Within, in bytes.
const defaultMemory = 64 << 20

// maxUnstored is how much of the log is applied again after a restart, in bytes: up to twice this size while the previous
// batch is still being encoded.
const maxUnstored = 16 << 20

// maxChanges also limits how much is applied again, because a small entry can change many rows, as a sweep does.
const maxChanges = 1 << 19

// maxLarge limits the bytes of large calls that are not stored yet. Their values are rarely changed again, so collecting them
// saves nothing, and all replicas would write them in one burst.
const maxLarge = 128 << 10

// divide splits the memory of one machine.
func divide(b Budget, types []Type) memory {
	bytes := b.Memory
	total := 0
	for i := range types {
		total += max(b.Weights[types[i].Name], 1)
	}

	rows := make([]rowShare, len(types))
	for i := range types {
		rows[i] = rowShare{types[i].ID, bytes / 4 * 3 / total * max(b.Weights[types[i].Name], 1)}
	}

	return memory{
		rows:    rows,
		clients: bytes / 16,
		changes: min(bytes/1024, maxChanges),
		log:     min(bytes/16, maxUnstored, cmp.Or(b.Unstored, maxUnstored)),
	}
}
