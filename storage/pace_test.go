package storage

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/storagetest"
)

// incompressible is a value of 16 KiB that compression does not make smaller.
var incompressible = func() string {
	rng := testRNG(1)
	b := make([]byte, 16<<10)
	for i := range b {
		b[i] = byte(rng.Uint32())
	}
	return string(b)
}()

// fill writes to a shard, at less than 2 MiB/s, until a memtable is full, and returns while that memtable is still being
// flushed to a table.
func fill(t *testing.T, e *Engine, disk *storagetest.Tables) {
	t.Helper()
	for i := 0; disk.Writing.Load() == 0 || i < 300; i++ {
		time.Sleep(10 * time.Millisecond)
		if i > 1000 {
			t.Fatal("after 1000 rows the memtable is not full")
		}
		set(t, e.Shard(1), fmt.Sprint(i), incompressible)
	}

	time.Sleep(51 * time.Millisecond)
	if disk.Writing.Load() == 0 {
		t.Error("a memtable that took more than a second to fill was flushed without pacing")
	}
}

// Opening, closing and compacting are not slowed down by flush pacing.
func TestFlushesArePacedExceptDuringOpenCloseAndCompact(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &storagetest.Tables{FS: vfs.NewMem()}
		e, err := Open(Options{FS: disk, Dir: "state", MemTableBytes: 2 << 20})
		if err != nil {
			t.Fatal(err)
		}

		fill(t, e, disk)
		start := time.Now()
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}

		if took := time.Since(start); took > 10*time.Millisecond {
			t.Errorf("closing the engine took %v, want no pauses", took)
		}

		start = time.Now()
		if e, err = Open(Options{FS: disk, Dir: "state", MemTableBytes: 2 << 20}); err != nil {
			t.Fatal(err)
		}

		if took := time.Since(start); took > 10*time.Millisecond {
			t.Errorf("opening the engine again took %v, want no pauses", took)
		}

		fill(t, e, disk)
		start = time.Now()
		if err := e.Shard(1).Compact(t.Context()); err != nil {
			t.Fatal(err)
		}

		if took := time.Since(start); took > 10*time.Millisecond {
			t.Errorf("compacting a shard took %v, want no pauses", took)
		}
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
	})
}

func TestAStalledWriteDoesNotWaitForPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &storagetest.Tables{FS: vfs.NewMem()}
		e, err := Open(Options{FS: disk, Dir: "state", MemTableBytes: 2 << 20})
		if err != nil {
			t.Fatal(err)
		}
		defer e.Close()

		fill(t, e, disk)
		start := time.Now()

		for i := range 640 { // 10 MiB, more than the memtables hold
			set(t, e.Shard(1), fmt.Sprint("more", i), incompressible)
		}

		if took := time.Since(start); took > 0 {
			t.Errorf("the writes took %v, want no pauses", took)
		}
	})
}
