// Package durable writes files and syncs directories, so that their contents, creations, renames and removals survive a power loss.
package durable

import (
	"bytes"
	"errors"
	"io"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// File is an open directory.
type File interface {
	Sync() error
	Close() error
}

// SyncDir fsyncs the directory at path. Creating, renaming or removing a file is durable only after its directory has
// been synced. open is os.Open, or the OpenDir method of a Pebble file system.
func SyncDir[F File](open func(path string) (F, error), path string) error {
	dir, err := open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// WriteFile writes and syncs a file that only its owner may read. It does not sync the directory.
func WriteFile(disk vfs.FS, path string, content io.Reader) error {
	f, err := disk.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}

	if vfs.Root(disk) == vfs.Default { // other file systems have no modes
		err = os.Chmod(path, 0o600)
	}
	if err == nil {
		_, err = io.Copy(f, content)
	}
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// ReplaceFile atomically replaces a file in dir. After a crash, the file has either the old or the new content.
func ReplaceFile(disk vfs.FS, dir, name string, content []byte) error {
	path := disk.PathJoin(dir, name)
	if err := WriteFile(disk, path+".new", bytes.NewReader(content)); err != nil {
		return err
	}

	// If the process stops here, the .new file is left behind until the next call overwrites it.
	if err := disk.Rename(path+".new", path); err != nil {
		return err
	}
	return SyncDir(disk.OpenDir, dir)
}
