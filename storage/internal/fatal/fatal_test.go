package fatal_test

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/holdfastdb/holdfast/storage/internal/fatal"
)

// After a failed write or sync, the content of these files is unknown. Tables are an exception: Pebble writes a new one
// instead. But a finished table must be readable.
func TestTheProcessExitsAfterErrorsThatPebbleCannotHandle(t *testing.T) {
	for _, tt := range []struct {
		file string
		ends bool
	}{
		{"000001.log", true}, {"MANIFEST-000001", true}, {"temporary.000001.dbtmp", true}, {"000001.blob", true},
		{"000001.sst", false}, {"spare", false},
	} {
		for _, kind := range []errorfs.OpKind{errorfs.OpFileWrite, errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo} {
			var why []error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = append(why, err) }).WrapFS(failing(kind))
			f, err := disk.Create(tt.file, vfs.WriteCategoryUnspecified)
			if err != nil {
				t.Fatal(err)
			}

			for range 2 { // the second failure is not reported again
				_, err1 := f.Write([]byte("x"))
				_, err2 := f.SyncTo(1)
				if err := errors.Join(err1, err2, f.SyncData(), f.Sync()); !errors.Is(err, syscall.EIO) {
					t.Errorf("%s: the calls returned %v, want an I/O error", tt.file, err)
				}
			}

			if ended := len(why) > 0; ended != tt.ends || len(why) > 1 {
				t.Errorf("%s, operation %d: the process ended with %v, want an end: %t", tt.file, kind, why, tt.ends)
			}
			if tt.ends && (!errors.Is(why[0], syscall.EIO) || !strings.Contains(why[0].Error(), tt.file)) {
				t.Errorf("%s: the process ended with %v, want the file and the I/O error", tt.file, why[0])
			}
		}
	}

	t.Run("a directory", func(t *testing.T) {
		var why error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).WrapFS(failing(errorfs.OpFileSync))
		d, err := disk.OpenDir("")
		if err != nil {
			t.Fatal(err)
		}

		if err := d.Sync(); !errors.Is(err, syscall.EIO) || !errors.Is(why, syscall.EIO) {
			t.Errorf("the call returned %v, the process ended with %v", err, why)
		}
	})

	t.Run("a table that cannot be read", func(t *testing.T) {
		for _, kind := range []errorfs.OpKind{errorfs.OpFileRead, errorfs.OpFileReadAt} {
			var why error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).WrapFS(failing(kind))
			f, err := disk.Create("1.sst", vfs.WriteCategoryUnspecified)
			if err == nil {
				err = f.Close()
			}
			if err != nil {
				t.Fatal(err)
			}
			if f, err = disk.Open("1.sst"); err != nil {
				t.Fatal(err)
			}

			_, err1 := f.Read(make([]byte, 1))
			_, err2 := f.ReadAt(make([]byte, 1), 0)
			if !errors.Is(errors.Join(err1, err2), syscall.EIO) || !errors.Is(why, syscall.EIO) {
				t.Errorf("the calls returned %v and %v, the process ended with %v", err1, err2, why)
			}
		}
	})

	t.Run("a truncated table", func(t *testing.T) {
		var why error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).WrapFS(vfs.NewMem())
		f, err := disk.Create("1.sst", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := f.Write([]byte("xy")); err != nil {
			t.Fatal(err)
		}
		if n, _ := f.ReadAt(make([]byte, 2), 0); n != 2 || why != nil {
			t.Errorf("read %d bytes, the process ended with %v", n, why)
		}
		if _, err := f.ReadAt(make([]byte, 2), 1); !errors.Is(err, io.EOF) || !errors.Is(why, io.EOF) {
			t.Errorf("the call returned %v, the process ended with %v", err, why)
		}
	})

	t.Run("a directory that cannot be listed", func(t *testing.T) {
		var why error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).WrapFS(failing(errorfs.OpList))
		if _, err := disk.List(""); !errors.Is(err, syscall.EIO) || !errors.Is(why, syscall.EIO) {
			t.Errorf("the call returned %v, the process ended with %v", err, why)
		}
	})

	t.Run("a log that cannot be created", func(t *testing.T) {
		for _, kind := range []errorfs.OpKind{errorfs.OpCreate, errorfs.OpReuseForWrite} {
			var why error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).WrapFS(failing(kind))
			_, err1 := disk.Create("2.log", vfs.WriteCategoryUnspecified)
			_, err2 := disk.ReuseForWrite("2.log", "3.log", vfs.WriteCategoryUnspecified)
			if errors.Join(err1, err2) == nil || !errors.Is(why, syscall.EIO) {
				t.Errorf("operation %d: the calls returned %v and %v, the process ended with %v", kind, err1, err2, why)
			}
		}
	})
}

func failing(kind errorfs.OpKind) vfs.FS {
	return errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == kind {
			return syscall.EIO
		}
		return nil
	}))
}

// Pebble must not continue after a fatal error, even if the process does not exit.
func TestAFatalPebbleErrorExitsTheProcess(t *testing.T) {
	var why error
	defer func() {
		if got := fmt.Sprint(recover()); got != "no log 7" || fmt.Sprint(why) != got {
			t.Errorf("panicked with %q, the process ended with %v", got, why)
		}
	}()
	fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err }).Fatalf("no log %d", 7)
}

func TestAFullDiskIsFatalForTablesOnlyDuringOpen(t *testing.T) {
	full := errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWrite {
			return syscall.ENOSPC
		}
		return nil
	})

	for _, opened := range []bool{false, true} {
		var why error
		guard := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { why = err })
		if opened {
			guard.Opened()
		}

		f, err := guard.WrapFS(errorfs.Wrap(vfs.NewMem(), full)).Create("1.sst", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := f.Write([]byte("x")); !errors.Is(err, syscall.ENOSPC) || errors.Is(why, syscall.ENOSPC) == opened {
			t.Errorf("opened: %t: the call returned %v, the process ended with %v", opened, err, why)
		}
	}
}
