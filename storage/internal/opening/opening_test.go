package opening_test

import (
	"encoding/binary"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/internal/opening"
)

// busyDB is a fake database that has a compaction waiting.
type busyDB struct{ started int }

func (*busyDB) GetAllowedWithoutPermission() int { return 1 }

func (b *busyDB) GetWaitingCompaction() (bool, pebble.WaitingCompaction) {
	return b.started == 0, pebble.WaitingCompaction{}
}

func (b *busyDB) Schedule(pebble.CompactionGrantHandle) bool {
	b.started++
	return true
}

func TestAWaitingCompactionStartsWhenTheDatabaseIsOpen(t *testing.T) {
	s := opening.NewScheduler()
	db := &busyDB{}
	s.Register(1, db)
	if granted, _ := s.TrySchedule(); granted || db.started != 0 {
		t.Error("a compaction started before the database was open")
	}

	s.Opened()
	if db.started != 1 {
		t.Errorf("%d compactions started when the database was open, want 1", db.started)
	}
}

// A real database compacts under load, and after a restart also runs the compactions that were pending when it was closed.
func TestPebbleCompacts(t *testing.T) {
	fs := vfs.NewMem()
	for round := range 2 {
		scheduler := opening.NewScheduler()
		options := &pebble.Options{
			FS: fs, MemTableSize: 64 << 10, L0CompactionThreshold: 2,
			CompactionConcurrencyRange: func() (int, int) { return 1, 3 },
		}

		options.Experimental.CompactionScheduler = scheduler
		db, err := pebble.Open("db", options)
		if err != nil {
			t.Fatal(err)
		}

		scheduler.Opened()
		random := rand.New(rand.NewPCG(1, uint64(round)))
		for range 20_000 {
			key := binary.BigEndian.AppendUint64(nil, random.Uint64N(5000))
			if err := db.Set(key, make([]byte, 256), pebble.NoSync); err != nil {
				t.Fatal(err)
			}
		}

		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}

		for end := time.Now().Add(time.Minute); db.Metrics().Levels[0].Sublevels > 4 || db.Metrics().Compact.Count == 0; time.Sleep(10 * time.Millisecond) {
			if time.Now().After(end) {
				t.Fatalf("round %d: compactions do not keep up:\n%s", round, db.Metrics())
			}
		}

		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// Pebble may request a compaction before the database is open, and does not repeat a request that was denied.
func TestACompactionDeniedDuringOpenRunsAfterwards(t *testing.T) {
	fs := vfs.NewMem()
	options := &pebble.Options{FS: fs, L0CompactionThreshold: 2, DisableAutomaticCompactions: true}
	db, err := pebble.Open("db", options)
	if err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if err := db.Set([]byte("key"), []byte("value"), pebble.NoSync); err != nil {
			t.Fatal(err)
		}
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}

	scheduler := opening.NewScheduler()
	options = &pebble.Options{FS: fs, L0CompactionThreshold: 2}
	options.Experimental.CompactionScheduler = scheduler
	if db, err = pebble.Open("db", options); err != nil {
		t.Fatal(err)
	}
	if db.Metrics().Compact.Count != 0 {
		t.Error("a compaction ran before the database was open")
	}
	scheduler.Opened()
	for end := time.Now().Add(time.Minute); db.Metrics().Compact.Count == 0; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("no compaction ran after the database was open:\n%s", db.Metrics())
		}
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
}
