package raftlog_test

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// copyDir copies a directory and calls change to modify the content of the named file in the copy.
func copyDir(t *testing.T, from vfs.FS, dir, name string, change func([]byte)) *vfs.MemFS {
	t.Helper()
	to := vfs.NewMem()

	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	must(to.MkdirAll(dir, 0o755))
	names, err := from.List(dir)
	must(err)

	for _, each := range names {
		f, err := from.Open(from.PathJoin(dir, each))
		must(err)
		b, err := io.ReadAll(f)

		must(errors.Join(err, f.Close()))
		if each == name {
			change(b)
		}

		w, err := to.Create(to.PathJoin(dir, each), "test")
		must(err)
		_, err = w.Write(b)
		must(errors.Join(err, w.Close()))
	}

	return to
}

// newestLog returns the name of the write-ahead log with the highest number.
func newestLog(t *testing.T, fs vfs.FS, dir string) string {
	t.Helper()
	names, err := fs.List(dir)
	if err != nil {
		t.Fatal(err)
	}

	names = slices.DeleteFunc(names, func(n string) bool { return !strings.HasSuffix(n, ".log") })
	return slices.Max(names)
}

// After damage to any byte of the newest WAL, either all acknowledged entries are present or Open fails. The exception is
// damage to the records of the last two syncs before a crash, which cannot be told from a torn write.
func TestWALCorruptionIsNotMistakenForATornWrite(t *testing.T) {
	for _, test := range []struct {
		name   string
		lives  int // how often the store is opened; the first WAL of a new database has a different format
		crash  bool
		except uint64 // number of trailing entries that may be missing
	}{
		{"after a shutdown", 1, false, 0},
		{"after a crash", 1, true, 2},
		{"after a restart and a shutdown", 2, false, 0},
		{"after a restart and a crash", 2, true, 2},
	} {
		t.Run(test.name, func(t *testing.T) {
			fs := vfs.NewCrashableMem()
			var disk vfs.FS = fs

			stored := uint64(0)
			rng := rand.New(rand.NewPCG(1, 1))
			for run := range test.lives {
				s := open(t, fs, "log")
				l, err := s.Open(1)
				if err != nil {
					t.Fatal(err)
				}

				for range 150 {
					stored++

					// Some records span several blocks.
					if err := l.StoreLog(&raft.Log{Index: stored, Term: 1, Data: make([]byte, rng.IntN(20)*rng.IntN(200))}); err != nil {
						t.Fatal(err)
					}
				}

				if test.crash && run == test.lives-1 {
					disk = fs.CrashClone(vfs.CrashCloneCfg{})
				}
				if err := s.Close(); err != nil {
					t.Fatal(err)
				}
			}

			name := newestLog(t, disk, "log")
			size := 0
			copyDir(t, disk, "log", name, func(b []byte) { size = len(b) })

			rejected := 0
			intact := 0
			for range 100 {
				at := rng.IntN(size)
				damaged := copyDir(t, disk, "log", name, func(b []byte) { b[at] ^= 1 << rng.IntN(8) })

				last, err := lastIndexAfterReopen(damaged)
				switch {
				case err != nil:
					if !errors.Is(err, raftlog.ErrCorrupt) && !strings.Contains(err.Error(), "corrupt") {
						t.Errorf("byte %d of %d: %v", at, size, err)
					}
					rejected++
				case last+test.except < stored:
					t.Errorf("byte %d of %d: %d of %d entries, and no error", at, size, last, stored)
				default:
					intact++
				}
			}

			t.Logf("rejected %d, intact %d", rejected, intact)
			if rejected == 0 {
				t.Error("nothing was ever rejected")
			}
		})
	}
}

// lastIndexAfterReopen returns the index of the last entry after a restart.
func lastIndexAfterReopen(fs vfs.FS) (uint64, error) {
	s, err := raftlog.Open(raftlog.Options{FS: fs, Dir: "log", CacheBytes: 4096, OnFatal: func(err error) { panic(fmt.Sprint(err)) }})
	if err != nil {
		return 0, err
	}

	l, err := s.Open(1)
	if err != nil {
		return 0, errors.Join(err, s.Close())
	}

	last, err := l.LastIndex()
	return last, errors.Join(err, s.Close())
}

// A crash can preserve any subset of the unsynced blocks, regardless of the order in which they were written.
func TestATornWriteIsNotMistakenForCorruption(t *testing.T) {
	for seed := range uint64(100) {
		rng := rand.New(rand.NewPCG(seed, 3))
		fs := vfs.NewCrashableMem()
		for range 3 {
			s := open(t, fs, "log")
			l, err := s.Open(1)
			if err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}

			l.DeferSyncs()
			last, _ := l.LastIndex()
			for i := range uint64(rng.IntN(60)) {
				if err := l.StoreLogs([]*raft.Log{{Index: last + 1 + i, Term: 1, Data: make([]byte, rng.IntN(3000))}}); err != nil {
					t.Fatal(err)
				}
			}

			crashed := fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: rng.IntN(101), RNG: rng})
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
			fs = crashed
		}
	}
}
