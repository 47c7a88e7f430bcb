package fatal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/blob"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// WrapFS returns a file system for Pebble that exits the process, with a clear message, on the I/O errors that Pebble
// does not handle safely:
//
//   - Errors on a write-ahead log or a manifest, and failed directory syncs. Pebble panics on these, sometimes later
//     and in another goroutine, while holding locks. On a full disk, the only message would be about an unlocked mutex.
//   - Errors while writing the options file or listing the directory, which are the last steps of pebble.Open. Pebble's
//     cleanup then closes resources that its goroutines still use, and the process crashes with a division by zero.
//   - Errors while reading a table. Pebble returns these to readers, but ignores some internally: when it excises a
//     shard from a table that it cannot read to the end, it also drops the keys of other shards.
func (g *Guard) WrapFS(fs vfs.FS) vfs.FS { return disk{fs, g} }

type disk struct {
	vfs.FS
	g *Guard
}

// isCritical reports whether every operation on the file must succeed, including its creation. That is the case for
// write-ahead logs and for the temporary file that becomes the options file.
func (d disk) isCritical(name string) bool {
	return strings.HasSuffix(name, ".log") || strings.HasPrefix(d.PathBase(name), "temporary.")
}

// Create implements vfs.FS.
func (d disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.Create(name, category)
	return d.afterCreate(name, f, err)
}

// ReuseForWrite implements vfs.FS.
func (d disk) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.ReuseForWrite(from, to, category)
	return d.afterCreate(to, f, err)
}

// afterCreate exits the process if a critical file could not be created, and otherwise passes the result to wrapFile.
func (d disk) afterCreate(name string, f vfs.File, err error) (vfs.File, error) {
	if d.isCritical(name) {
		err = d.g.check("create", name, err)
	}
	return d.wrapFile(name, f, err)
}

// Rename implements vfs.FS.
func (d disk) Rename(from, to string) error {
	err := d.FS.Rename(from, to)
	if d.isCritical(from) {
		err = d.g.check("rename", from, err)
	}
	return err
}

// Open implements vfs.FS.
func (d disk) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	// Pebble panics on a truncated blob file without naming it, so check the footer first.
	if strings.HasSuffix(name, ".blob") {
		if err := d.g.check("open", name, d.checkBlob(name)); err != nil {
			return nil, err
		}
	}

	f, err := d.FS.Open(name, options...)
	return d.wrapFile(name, f, err)
}

// checkBlob returns an error unless a blob file has a valid footer.
func (d disk) checkBlob(name string) error {
	f, err := d.FS.Open(name)
	if err != nil {
		return err
	}

	readable, err := sstable.NewSimpleReadable(f)
	if err != nil {
		return errors.Join(err, f.Close())
	}

	_, err = blob.NewFileReader(context.Background(), readable, blob.FileReaderOptions{})
	if pebble.IsCorruptionError(err) {
		err = fmt.Errorf("%w: %w", pebble.ErrCorruption, err) // errors.Is does not recognize Pebble's own corruption marker
	}
	return errors.Join(err, readable.Close())
}

// wrapFile adds the error checks that apply to this kind of file.
func (d disk) wrapFile(name string, f vfs.File, err error) (vfs.File, error) {
	switch {
	case err != nil:
		return nil, err
	case strings.HasSuffix(name, ".sst"):
		return tableFile{f, d.g, name}, nil
	case strings.HasSuffix(name, ".blob"): // Pebble dereferences a nil pointer after a failed write to a blob file
		return criticalFile{tableFile{f, d.g, name}, d.g, name}, nil
	case d.isCritical(name), strings.HasPrefix(d.PathBase(name), "MANIFEST"):
		return criticalFile{f, d.g, name}, nil
	}
	return f, nil
}

// List implements vfs.FS.
func (d disk) List(dir string) ([]string, error) {
	names, err := d.FS.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return names, err
	}
	return names, d.g.check("list", dir, err)
}

// OpenDir implements vfs.FS.
func (d disk) OpenDir(name string) (vfs.File, error) {
	f, err := d.FS.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return criticalFile{f, d.g, name}, nil
}

// check exits the process if err is not nil. The error message includes the operation (what) and the file (name).
func (g *Guard) check(what, name string, err error) error {
	if err != nil {
		g.Stop(fmt.Errorf("%s: %s %s: %w", g.name, what, name, err))
	}
	return err
}

// criticalFile exits the process on write, sync, stat and close errors.
type criticalFile struct {
	vfs.File
	g    *Guard
	name string
}

// Write implements vfs.File.
func (f criticalFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	return n, f.g.check("write", f.name, err)
}

// Sync implements vfs.File.
func (f criticalFile) Sync() error { return f.g.check("sync", f.name, f.File.Sync()) }

// SyncData implements vfs.File.
func (f criticalFile) SyncData() error { return f.g.check("sync", f.name, f.File.SyncData()) }

// SyncTo implements vfs.File.
func (f criticalFile) SyncTo(length int64) (bool, error) {
	all, err := f.File.SyncTo(length)
	return all, f.g.check("sync", f.name, err)
}

// Stat implements vfs.File. Pebble calls it to get the size of a log file that it reuses.
func (f criticalFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, f.g.check("stat", f.name, err)
}

// Close implements vfs.File.
func (f criticalFile) Close() error { return f.g.check("close", f.name, f.File.Close()) }

// tableFile is an sstable or blob file that exits the process on read errors.
type tableFile struct {
	vfs.File
	g    *Guard
	name string
}

// Write implements vfs.File. A full disk is fatal only while the database is being opened, because pebble.Open waits
// for this table and would retry writing it forever in a tight loop.
func (t tableFile) Write(b []byte) (int, error) {
	n, err := t.File.Write(b)
	if errors.Is(err, syscall.ENOSPC) && !t.g.open.Load() {
		t.g.Stop(fmt.Errorf("%s: %w: add disk space and start again; do not delete files of the data directory", t.g.name, err))
	}
	return n, err
}

// Read implements vfs.File.
func (t tableFile) Read(b []byte) (int, error) {
	n, err := t.File.Read(b)
	if errors.Is(err, io.EOF) {
		return n, err
	}
	return n, t.g.check("read", t.name, err)
}

// ReadAt implements vfs.File. A short read means that the file is truncated, which is fatal too.
func (t tableFile) ReadAt(b []byte, offset int64) (int, error) {
	n, err := t.File.ReadAt(b, offset)
	if n == len(b) {
		return n, err
	}
	return n, t.g.check("read", t.name, err)
}
