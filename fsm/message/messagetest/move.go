package messagetest

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// Cluster is a list of shards that divide the slots evenly.
type Cluster []*Shard

// NewCluster returns n empty shards.
func NewCluster(t testing.TB, typ fsm.Type, n int) (c Cluster) {
	t.Helper()
	for range n {
		c = append(c, New(t, typ))
	}
	return c
}

// ShardAt returns the shard of a slot.
func (c Cluster) ShardAt(slot uint16) *Shard { return c[c.index(int(slot))] }

// index returns the position in c of the shard that owns a slot.
func (c Cluster) index(slot int) int { return slot * len(c) >> 16 }

// firstSlot returns the first slot of the shard at position i.
func (c Cluster) firstSlot(i int) int { return (i<<16 + len(c) - 1) / len(c) }

// Advance advances shard time by ms milliseconds, sweeps expired rows, and returns the number of rows that are left.
func (c Cluster) Advance(ms fsm.Time) (rows int) {
	for _, s := range c {
		s.Now += ms
		s.Sweep()
		rows += s.Rows()
	}
	return rows
}

// The layout of the bookkeeping keys of fsm.Machine.
const (
	appliedKey      = "\x00a"
	expiryPrefix    = "\x00x"
	expiryHeaderLen = len(expiryPrefix) + 6 + 1
)

// slot returns the slot for a key of the store.
func (s *Shard) slot(key string) (uint16, bool) {
	switch {
	case strings.HasPrefix(key, expiryPrefix):
		return s.typ.Slot([]byte(key[expiryHeaderLen:]), nil)
	case key[0] == s.typ.ID:
		return s.typ.Slot([]byte(key[1:]), s.liveStore.Keys[key])
	}
	return 0, false
}

// withStore returns a new shard on the given store, with the same time and log index as s.
func (s *Shard) withStore(store *fsmtest.MemoryStore) *Shard {
	if applied, ok := s.liveStore.Keys[appliedKey]; ok {
		store.Keys[appliedKey] = applied
	}
	next := New(s.t, s.typ)
	next.Now, next.liveStore, next.reopenedStore, next.machine = s.Now, store, store.Clone(), next.open(store)
	return next
}

// Split applies a Split entry to each shard. It returns a cluster with twice as many shards, in which each shard of c is
// followed by its child.
func (c Cluster) Split() Cluster {
	halves := make(Cluster, 2*len(c))
	for i, s := range c {
		whole := fsm.SlotRange{First: uint16(c.firstSlot(i)), Last: uint16(c.firstSlot(i+1) - 1)}
		s.apply(fsm.Entry{Kind: fsm.Split, Split: fsm.SplitSpec{Child: 1, Whole: whole, At: uint16(halves.firstSlot(2*i + 1))}})
		s.machine = s.open(s.liveStore)
		child := New(s.t, s.typ)
		child.Now, child.liveStore, child.reopenedStore, child.machine = s.Now, s.liveStore.Child, s.reopenedStore.Child, child.open(s.liveStore.Child)
		halves[2*i], halves[2*i+1] = s, child
	}
	return halves
}

// Restore simulates a backup and restore: it loads the rows of c into n new shards, following the rules of fsm.Type.Load.
func (c Cluster) Restore(n int) Cluster {
	latest := slices.MaxFunc(c, func(a, b *Shard) int { return int(a.machine.Applied().Index - b.machine.Applied().Index) })
	targets := make(Cluster, n)
	for to := range targets {
		expiries := make(map[string][]byte)
		store := latest.run(func(tx *fsm.Tx) {
			for i, s := range c {
				first := targets.index(c.firstSlot(i))
				last := targets.index(c.firstSlot(i+1) - 1)
				for _, key := range slices.Sorted(maps.Keys(s.liveStore.Keys)) {
					switch slot, ok := s.slot(key); {
					case ok && c.ShardAt(slot) != s:
						s.t.Fatalf("shard %d of %d has the key %q of slot %d", i, len(c), key, slot)
					case to < first || to > last || (ok && targets.index(int(slot)) != to):
					case strings.HasPrefix(key, expiryPrefix):
						expiries[key] = []byte{}
					case key[0] == s.typ.ID:
						if err := s.typ.Load(tx, fsm.Origin{First: uint16(c.firstSlot(i)), OwnsFirstSlot: to == first}, []byte(key[1:]), s.liveStore.Keys[key]); err != nil {
							s.t.Fatalf("load %q: %v", key, err)
						}
					}
				}
			}
		})

		maps.Copy(store.Keys, expiries)
		targets[to] = latest.withStore(store)
	}

	return targets
}

// TestRowMigration tests that a data type keeps working when its rows move between shards. It runs two scenarios, each a series
// of rounds with a restore or a split after every round but the last. The first scenario starts with Shard.LegacyRows set and
// restores the rows into clusters of different sizes; the second also splits shards. begin is called at the start of each
// scenario and returns the function that exercises the data type in each round.
func TestRowMigration(t *testing.T, typ fsm.Type, begin func(t *testing.T) (round func(Cluster))) {
	const split = 0 // in sizes: split all shards instead of restoring
	for name, series := range map[string]struct {
		inherited bool
		sizes     []int
	}{"inherited rows": {true, []int{5, 3, 1}}, "splits": {false, []int{split, 3, split, 1}}} {
		t.Run(name, func(t *testing.T) {
			c := NewCluster(t, typ, 2)
			round := begin(t)

			for _, s := range c {
				s.LegacyRows = series.inherited
			}

			round(c)
			slices.MaxFunc(c, func(a, b *Shard) int { return a.Rows() - b.Rows() }).loadDamaged()

			for _, n := range series.sizes {
				if n == split {
					c = c.Split()
				} else {
					c = c.Restore(n)
				}
				t.Logf("%d shards", len(c))
				round(c)
			}

			c[0].checkRewind()
		})
	}
}

// checkRewind rewinds the time of a copy of the shard by ten years. The rows must stay valid, and must expire after the same
// delay as in a second copy that was not rewound.
func (s *Shard) checkRewind() {
	const year = 365 * 24 * 3600 * 1000
	rewound := s.withStore(s.Store())
	steady := s.withStore(s.Store())
	rewound.Rewind(10 * year)

	got := Cluster{rewound}.Advance(3 * year)
	want := Cluster{steady}.Advance(3 * year)
	if s.HasCalendarRows {
		Cluster{rewound}.Advance(10 * year)
		got, want = rewound.Expiries(), steady.Expiries()
	}

	if got != want {
		s.t.Errorf("three years after a rewind, %d rows are left, want %d", got, want)
	}
}

// loadDamaged passes corrupted copies of all rows to Slot and Load, which must not panic and must reject at least one.
func (s *Shard) loadDamaged() {
	rejected := 0
	unchecked := *s
	unchecked.typ.Check = nil

	unchecked.run(func(tx *fsm.Tx) {
		load := func(key string, value []byte) {
			s.typ.Slot([]byte(key), value)
			if err := s.typ.Load(tx, fsm.Origin{OwnsFirstSlot: true}, []byte(key), value); errors.Is(err, fsm.ErrCorrupt) {
				rejected++
			} else if err != nil {
				s.t.Errorf("load %q: got %v, want ErrCorrupt", key, err)
			}
		}

		for _, key := range slices.Sorted(maps.Keys(s.liveStore.Keys)) {
			value := s.liveStore.Keys[key]
			for i := range len(key) {
				load(key[1:1+i], value)
			}

			for i := range min(len(value), 100) {
				load(key[1:], value[:i])
				load(key[1:], slices.Concat(value[:i], []byte{value[i] ^ 0x1f}, value[i+1:]))
			}
		}
	})

	if rejected == 0 {
		s.t.Error("all damaged rows were loaded")
	}
}

// nothing is an empty request and response.
type nothing struct{}

// Decode accepts any bytes.
func (*nothing) Decode([]byte) error { return nil }

// Append appends nothing.
func (*nothing) Append(dst []byte) []byte { return dst }

// run calls f as a command in an empty shard of the same type, and returns its store.
func (s *Shard) run(f func(*fsm.Tx)) *fsmtest.MemoryStore {
	typ := s.typ
	typ.Ops = []fsm.Op{fsm.Command(1, "run", func(tx *fsm.Tx, req *nothing) (*nothing, error) {
		f(tx)
		return req, nil
	}).WholeShard()}

	empty := New(s.t, typ)
	empty.Now = s.Now
	empty.Call(1, nil)
	return empty.liveStore
}
