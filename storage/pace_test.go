package storage

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage/internal/pace"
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

// slowCompactions is a file system on which the first compaction waits until start is closed, takes writeTime for each write, and then
// sends its number of writes to done.
type slowCompactions struct {
	vfs.FS
	start   chan struct{}
	done    chan int
	created atomic.Bool
}

const writeTime = 5 * time.Millisecond

func (fs *slowCompactions) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(name, category)
	if err != nil {
		return nil, err
	}
	if category != pace.Compaction || fs.created.Swap(true) {
		return f, nil
	}

	<-fs.start
	return &slowTable{File: f, done: fs.done}, nil
}

type slowTable struct {
	vfs.File
	writes int
	done   chan<- int
}

func (f *slowTable) Write(b []byte) (int, error) {
	time.Sleep(writeTime)
	f.writes++
	return f.File.Write(b)
}

func (f *slowTable) Close() error {
	f.done <- f.writes
	return f.File.Close()
}

func TestCompactionYieldsToSlowCallsUntilLevel0FallsBehind(t *testing.T) {
	for sublevels, wantPaced := range map[int]bool{maxPacedSublevels: true, maxPacedSublevels + 1: false} {
		synctest.Test(t, func(t *testing.T) {
			var pacer sleep.Pacer
			disk := &slowCompactions{FS: vfs.NewMem(), start: make(chan struct{}), done: make(chan int, 1)}
			e, err := Open(Options{FS: disk, Dir: "state", Pacer: &pacer})
			if err != nil {
				t.Fatal(err)
			}
			defer e.Close()

			// Each table has the same keys, and therefore needs a sublevel of its own.
			for e.db.Metrics().Levels[0].Sublevels < int32(sublevels) {
				for i := range 200 {
					set(t, e.Shard(1), fmt.Sprint(i), incompressible[i:i+200])
				}
				if err := e.db.Flush(); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
			}

			begin := time.Now()
			close(disk.start)
			for len(disk.done) == 0 {
				pacer.Observe(time.Second)
				time.Sleep(time.Millisecond)
			}

			work := time.Duration(<-disk.done) * writeTime
			if took := time.Since(begin); (took > 2*work) != wantPaced {
				t.Errorf("with %d sublevels, a compaction of %v took %v; want pauses: %t", sublevels, work, took, wantPaced)
			}
		})
	}
}
