package fsm

import "cmp"

// memoryLimits bounds what a machine keeps in memory. Reaching a limit causes a flush or an eviction.
type memoryLimits struct {
	rows    []rowShare // row cache memory of each data type, in the order of Registry.Types
	clients int        // bytes of decoded client windows
	changes int        // dirty rows and batch writes that have not been flushed
	log     int        // bytes of log entries whose effects have not been flushed
}

// rowShare is the row cache memory that is guaranteed to a data type. It covers both the young and the old generation; see rowCache.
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
	// MaxUnflushed limits the total size of the log entries whose effects have not been flushed to the store, in bytes; 0
	// means 16 MiB.
	MaxUnflushed int
}

// SetBudget changes the machine's budget. It must not run concurrently with Apply. The row cache normally shrinks as it
// is used. An idle shard would never release the memory that way, so a cache of more than twice the new size is dropped
// immediately.
func (m *Machine) SetBudget(b Budget) {
	m.reg = m.reg.WithBudget(b)
	m.publishedReg.Store(m.reg)

	used := 0
	m.rows.capacity = 0
	for i, s := range m.reg.memory.rows {
		t := &m.rows.types[i]
		t.share = s.bytes / 2
		m.rows.capacity += t.share
		used += t.young.bytes + t.old.bytes
	}

	if used > 4*m.rows.capacity { // capacity covers one of the two generations
		m.dropRows()
		m.publishCacheUsage()
	}
}

// CacheUsage is the estimated memory of the cached rows of one data type, in bytes. Share is the amount guaranteed to the type.
// Bytes exceeds Share while the type borrows memory that other types do not use.
type CacheUsage struct {
	Type         string
	Bytes, Share int
}

// CacheUsage returns the memory use of each data type. It may be called at any time.
func (m *Machine) CacheUsage() []CacheUsage {
	reg := m.publishedReg.Load()
	uses := make([]CacheUsage, len(m.cacheBytes))
	for i := range uses {
		uses[i] = CacheUsage{Type: reg.types[i].Name, Bytes: int(m.cacheBytes[i].Load()), Share: reg.memory.rows[i].bytes}
	}
	return uses
}

func (m *Machine) publishCacheUsage() {
	for i := range m.cacheBytes {
		t := &m.rows.types[i]
		m.cacheBytes[i].Store(int64(t.young.bytes + t.old.bytes))
	}
}

// defaultMemory is the memory budget of a machine whose registry sets none, in bytes.
const defaultMemory = 64 << 20

// maxUnflushed bounds how much of the log is replayed after a restart, in bytes. While a frozen batch is still being
// encoded, up to twice this amount is unflushed.
const maxUnflushed = 16 << 20

// maxChanges limits the number of unflushed changes. maxUnflushed alone would not bound the replay after a restart, because a
// small log entry, such as a sweep, can change many rows.
const maxChanges = 1 << 19

// maxUnflushedLargeBytes limits the unflushed bytes of large calls. Their values are rarely overwritten, so buffering them would save no
// writes and would only make all replicas write them in one burst.
const maxUnflushedLargeBytes = 128 << 10

// divideBudget derives the limits of one machine from its budget. Three quarters of the memory go to the row cache.
func divideBudget(b Budget, types []Type) memoryLimits {
	bytes := b.Memory
	total := 0
	for i := range types {
		total += max(b.Weights[types[i].Name], 1)
	}

	rows := make([]rowShare, len(types))
	for i := range types {
		rows[i] = rowShare{types[i].ID, bytes / 4 * 3 / total * max(b.Weights[types[i].Name], 1)}
	}

	return memoryLimits{
		rows:    rows,
		clients: bytes / 16,
		changes: min(bytes/1024, maxChanges),
		log:     min(bytes/16, maxUnflushed, cmp.Or(b.MaxUnflushed, maxUnflushed)),
	}
}
