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

// Disk wraps fs for Pebble. It ends the process when an operation on a write-ahead log, an operation on a manifest or the
// sync of a directory fails. Pebble does not return these errors: it panics, sometimes later and in another goroutine, while it
// holds locks. When a disk is full, the only message would then be about an unlocked mutex.
//
// When Pebble opens a database, it writes the options file last and then lists the directory once more. If that fails,
// Pebble closes things that its goroutines still use, and the process would end with a division by zero.
//
// Disk also ends the process when a table cannot be read. Pebble returns such errors to readers but misses some itself:
// when it replaces a shard's content, it cuts the shard out of existing tables, and a table that it cannot read to the
// end then also loses keys of other shards.
func (g *Guard) Disk(fs vfs.FS) vfs.FS { return disk{fs, g} }

type disk struct {
	vfs.FS
	g *Guard
}

// vital reports whether all operations on the file must succeed, including its creation.
func (d disk) vital(name string) bool {
	return strings.HasSuffix(name, ".log") || strings.HasPrefix(d.PathBase(name), "temporary.")
}

// Create implements vfs.FS.
func (d disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.Create(name, category)
	return d.created(name, f, err)
}

// ReuseForWrite implements vfs.FS.
func (d disk) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.ReuseForWrite(from, to, category)
	return d.created(to, f, err)
}

func (d disk) created(name string, f vfs.File, err error) (vfs.File, error) {
	if d.vital(name) {
		err = d.g.check("create", name, err)
	}
	return d.opened(name, f, err)
}

// Rename implements vfs.FS.
func (d disk) Rename(from, to string) error {
	err := d.FS.Rename(from, to)
	if d.vital(from) {
		err = d.g.check("rename", from, err)
	}
	return err
}

// Open implements vfs.FS.
func (d disk) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	if strings.HasSuffix(name, ".blob") { // Pebble panics without the file's name if its end is missing
		if err := d.g.check("open", name, d.checkBlob(name)); err != nil {
			return nil, err
		}
	}

	f, err := d.FS.Open(name, options...)
	return d.opened(name, f, err)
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
		err = fmt.Errorf("%w: %w", pebble.ErrCorruption, err) // Pebble's own mark is invisible to errors.Is
	}
	return errors.Join(err, readable.Close())
}

func (d disk) opened(name string, f vfs.File, err error) (vfs.File, error) {
	switch {
	case err != nil:
		return nil, err
	case strings.HasSuffix(name, ".sst"):
		return table{f, d.g, name}, nil
	case strings.HasSuffix(name, ".blob"): // Pebble uses a nil pointer after it has failed to finish one
		return file{table{f, d.g, name}, d.g, name}, nil
	case d.vital(name), strings.HasPrefix(d.PathBase(name), "MANIFEST"):
		return file{f, d.g, name}, nil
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
	return file{f, d.g, name}, nil
}

func (g *Guard) check(what, name string, err error) error {
	if err != nil {
		g.Stop(fmt.Errorf("%s: %s %s: %w", g.name, what, name, err))
	}
	return err
}

// file is a file whose write and sync errors end the process.
type file struct {
	vfs.File
	g    *Guard
	name string
}

// Write implements vfs.File.
func (f file) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	return n, f.g.check("write", f.name, err)
}

// Sync implements vfs.File.
func (f file) Sync() error { return f.g.check("sync", f.name, f.File.Sync()) }

// SyncData implements vfs.File.
func (f file) SyncData() error { return f.g.check("sync", f.name, f.File.SyncData()) }

// SyncTo implements vfs.File.
func (f file) SyncTo(length int64) (bool, error) {
	all, err := f.File.SyncTo(length)
	return all, f.g.check("sync", f.name, err)
}

// Stat implements vfs.File. Pebble calls it to get the size of a log file that it reuses.
func (f file) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, f.g.check("stat", f.name, err)
}

// Close implements vfs.File.
func (f file) Close() error { return f.g.check("close", f.name, f.File.Close()) }

// table is a table whose read errors end the process.
type table struct {
	vfs.File
	g    *Guard
	name string
}

// Write implements vfs.File. A full disk ends the process while the database is being opened: Pebble waits for this
// table, and would retry without a pause or a limit.
func (t table) Write(b []byte) (int, error) {
	n, err := t.File.Write(b)
	if errors.Is(err, syscall.ENOSPC) && !t.g.open.Load() {
		t.g.Stop(fmt.Errorf("%s: %w: add disk space and start again; do not delete files of the data directory", t.g.name, err))
	}
	return n, err
}

// Read implements vfs.File.
func (t table) Read(b []byte) (int, error) {
	n, err := t.File.Read(b)
	if errors.Is(err, io.EOF) {
		return n, err
	}
	return n, t.g.check("read", t.name, err)
}

// ReadAt implements vfs.File. A table that is too short is treated like one that cannot be read.
func (t table) ReadAt(b []byte, offset int64) (int, error) {
	n, err := t.File.ReadAt(b, offset)
	if n == len(b) {
		return n, err
	}
	return n, t.g.check("read", t.name, err)
}
