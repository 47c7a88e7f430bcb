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

// After a failed write or sync, the content of a file is unknown, so the process must exit. A failed write of a table is not
// fatal, because Pebble writes a new table instead. A failed read of a table is fatal.
func TestTheProcessExitsAfterErrorsThatPebbleCannotHandle(t *testing.T) {
	for _, tt := range []struct {
		file string
		ends bool
	}{
		{"000001.log", true}, {"MANIFEST-000001", true}, {"temporary.000001.dbtmp", true}, {"000001.blob", true},
		{"000001.sst", false}, {"spare", false},
	} {
		for _, kind := range []errorfs.OpKind{errorfs.OpFileWrite, errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo} {
			var exitErrs []error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErrs = append(exitErrs, err) }).WrapFS(failing(kind))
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

			if exited := len(exitErrs) > 0; exited != tt.ends || len(exitErrs) > 1 {
				t.Errorf("%s, operation %d: the process exited with %v, want an exit: %t", tt.file, kind, exitErrs, tt.ends)
			}
			if tt.ends && (!errors.Is(exitErrs[0], syscall.EIO) || !strings.Contains(exitErrs[0].Error(), tt.file)) {
				t.Errorf("%s: the process exited with %v, want the file and the I/O error", tt.file, exitErrs[0])
			}
		}
	}

	t.Run("a directory", func(t *testing.T) {
		var exitErr error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).WrapFS(failing(errorfs.OpFileSync))
		d, err := disk.OpenDir("")
		if err != nil {
			t.Fatal(err)
		}

		if err := d.Sync(); !errors.Is(err, syscall.EIO) || !errors.Is(exitErr, syscall.EIO) {
			t.Errorf("the call returned %v, the process exited with %v", err, exitErr)
		}
	})

	t.Run("a table that cannot be read", func(t *testing.T) {
		for _, kind := range []errorfs.OpKind{errorfs.OpFileRead, errorfs.OpFileReadAt} {
			var exitErr error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).WrapFS(failing(kind))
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
			if !errors.Is(errors.Join(err1, err2), syscall.EIO) || !errors.Is(exitErr, syscall.EIO) {
				t.Errorf("the calls returned %v and %v, the process exited with %v", err1, err2, exitErr)
			}
		}
	})

	t.Run("a truncated table", func(t *testing.T) {
		var exitErr error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).WrapFS(vfs.NewMem())
		f, err := disk.Create("1.sst", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := f.Write([]byte("xy")); err != nil {
			t.Fatal(err)
		}
		if n, _ := f.ReadAt(make([]byte, 2), 0); n != 2 || exitErr != nil {
			t.Errorf("read %d bytes, the process exited with %v", n, exitErr)
		}
		if _, err := f.ReadAt(make([]byte, 2), 1); !errors.Is(err, io.EOF) || !errors.Is(exitErr, io.EOF) {
			t.Errorf("the call returned %v, the process exited with %v", err, exitErr)
		}
	})

	t.Run("a directory that cannot be listed", func(t *testing.T) {
		var exitErr error
		disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).WrapFS(failing(errorfs.OpList))
		if _, err := disk.List(""); !errors.Is(err, syscall.EIO) || !errors.Is(exitErr, syscall.EIO) {
			t.Errorf("the call returned %v, the process exited with %v", err, exitErr)
		}
	})

	t.Run("a log that cannot be created", func(t *testing.T) {
		for _, kind := range []errorfs.OpKind{errorfs.OpCreate, errorfs.OpReuseForWrite} {
			var exitErr error
			disk := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).WrapFS(failing(kind))
			_, err1 := disk.Create("2.log", vfs.WriteCategoryUnspecified)
			_, err2 := disk.ReuseForWrite("2.log", "3.log", vfs.WriteCategoryUnspecified)
			if errors.Join(err1, err2) == nil || !errors.Is(exitErr, syscall.EIO) {
				t.Errorf("operation %d: the calls returned %v and %v, the process exited with %v", kind, err1, err2, exitErr)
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
	var exitErr error
	defer func() {
		if got := fmt.Sprint(recover()); got != "no log 7" || fmt.Sprint(exitErr) != got {
			t.Errorf("panicked with %q, the process exited with %v", got, exitErr)
		}
	}()
	fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err }).Fatalf("no log %d", 7)
}

func TestAFullDiskIsFatalForTablesOnlyDuringOpen(t *testing.T) {
	full := errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWrite {
			return syscall.ENOSPC
		}
		return nil
	})

	for _, opened := range []bool{false, true} {
		var exitErr error
		guard := fatal.New(slog.New(slog.DiscardHandler), "log", func(err error) { exitErr = err })
		if opened {
			guard.Opened()
		}

		f, err := guard.WrapFS(errorfs.Wrap(vfs.NewMem(), full)).Create("1.sst", vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}

		if _, err := f.Write([]byte("x")); !errors.Is(err, syscall.ENOSPC) || errors.Is(exitErr, syscall.ENOSPC) == opened {
			t.Errorf("opened: %t: the call returned %v, the process exited with %v", opened, err, exitErr)
		}
	}
}
