package raftlog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Writing the spare (the zero-filled file for the next WAL) must leave the disk mostly idle for WAL syncs, and must stop
// when the log is closed.
func TestASpareIsWrittenSlowly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const steps = 100
		fs := vfs.NewMem()
		p := newPrewriter(fs, "", steps*fillBytes)

		written := func() int64 {
			info, err := fs.Stat("spare")
			if err != nil {
				t.Fatal(err)
			}
			return info.Size()
		}

		create := func(name string) (size int64) {
			f, err := p.Create(name, "pebble-wal")
			if err != nil {
				t.Fatal(err)
			}

			info, err := f.Stat()
			if err != nil {
				t.Fatal(err)
			}

			if err := f.Close(); err != nil {
				t.Fatal(err)
			}
			return info.Size()
		}

		create("1.log")
		create("2.log")
		time.Sleep(steps / 2 * fillPause)
		if n := written(); n < steps/3*fillBytes || n > steps*2/3*fillBytes {
			t.Errorf("after half of the time the spare has %d bytes of %d", n, p.size)
		}

		if size := create("3.log"); size != 0 {
			t.Errorf("an incomplete spare of %d bytes was used", size)
		}

		time.Sleep(steps * fillPause)
		synctest.Wait()
		if size := create("4.log"); size != p.size {
			t.Errorf("the WAL has %d bytes, want the spare's size of %d", size, p.size)
		}

		time.Sleep(3 * fillPause)
		begin := time.Now()
		p.close()
		if took := time.Since(begin); took != 0 {
			t.Errorf("closing took %v", took)
		}

		if n := written(); n > 10*fillBytes {
			t.Errorf("the next spare has %d bytes after three pauses", n)
		}
	})
}
