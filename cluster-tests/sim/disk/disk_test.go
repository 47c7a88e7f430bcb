package disk

import (
	"errors"
	"io"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

func write(d *Disk, name, text string, sync bool) error {
	f, err := d.Create(name, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}

	if _, err := f.Write([]byte(text)); err != nil {
		return errors.Join(err, f.Close())
	}

	if sync {
		if err := f.Sync(); err != nil {
			return errors.Join(err, f.Close())
		}
	}
	return f.Close()
}

func content(t *testing.T, d *Disk, name string) string {
	t.Helper()
	f, err := d.Open(name)
	if err != nil {
		return err.Error()
	}
	defer f.Close()

	b, err := io.ReadAll(f)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func TestFailingDiskReturnsErrorForTablesAndIsFatalForWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fatalErr := make(chan error, 1)
		d := New().Reopen(func(err error) { fatalErr <- err })
		d.Fail(ENOSPC)
		if err := write(d, "1.sst", "x", false); !errors.Is(err, ENOSPC) {
			t.Errorf("write of a table on a full disk = %v, want ENOSPC", err)
		}

		d.Fail(nil)
		f, err := d.Create("1.log", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		d.Fail(EIO)
		written := make(chan error)
		go func() {
			_, err := f.Write([]byte("half"))
			written <- err
		}()

		if err := <-fatalErr; !errors.Is(err, EIO) {
			t.Errorf("fatal error = %v, want EIO", err)
		}
		synctest.Wait()

		next := d.Crash(100, rand.New(rand.NewPCG(1, 1)))
		if got := content(t, next, "1.log"); got != "ha" {
			t.Errorf("log content after the crash = %q, want the first half of the write", got)
		}
		if d.Failures() != 2 {
			t.Errorf("Failures() = %d, want 2", d.Failures())
		}

		d.Release()
		if err := <-written; err != nil {
			t.Errorf("write after Release = %v, want nil", err)
		}
	})
}

func TestSlowAndStalledDisksDelayWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := New()
		store, err := raftlog.Open(raftlog.Options{FS: d, Dir: "raft", LogBytes: 256 << 10, BeforeSync: d.WaitForSync})
		if err != nil {
			t.Fatal(err)
		}
		defer store.Close()

		p := d.WrapLog(store)
		log, err := p.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		timeStore := func(index uint64) time.Duration {
			begin := time.Now()
			if err := log.StoreLog(&raft.Log{Index: index, Term: 1}); err != nil {
				t.Error(err)
			}
			return time.Since(begin)
		}
		if took := timeStore(1); took != 0 {
			t.Errorf("StoreLog on a healthy disk took %v, want 0s", took)
		}

		if n := d.DelayedWrites(); n != 0 {
			t.Errorf("DelayedWrites() on a healthy disk = %d, want 0", n)
		}

		d.Slow(time.Second)
		if took := timeStore(2); took != time.Second {
			t.Errorf("StoreLog on a slow disk took %v, want 1s", took)
		}

		d.Slow(0)
		unstall := d.Stall()
		time.AfterFunc(5*time.Second, func() {
			if pending := p.SyncPending(); pending != 5*time.Second {
				t.Errorf("SyncPending() = %v, want 5s", pending)
			}
			unstall()
		})

		if took := timeStore(3); took != 5*time.Second {
			t.Errorf("StoreLog on a stalled disk took %v, want 5s", took)
		}
		if p.SyncPending() != 0 {
			t.Errorf("a write is still pending")
		}

		// If two stalls overlap, a write waits only for the stall during which it began.
		first := d.Stall()
		time.AfterFunc(time.Second, func() { time.AfterFunc(time.Minute, d.Stall()) })

		time.AfterFunc(3*time.Second, func() {
			first()
			first()
		})

		if took := timeStore(4); took != 3*time.Second {
			t.Errorf("StoreLog during overlapping stalls took %v, want 3s", took)
		}
		if n := d.DelayedWrites(); n != 3 {
			t.Errorf("DelayedWrites() = %d, want 3", n)
		}
	})
}
