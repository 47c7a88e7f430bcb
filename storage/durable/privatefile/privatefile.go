// Package privatefile durably writes files that only their owner may read. It is separate from package durable, which the SDK
// imports, because it depends on Pebble.
package privatefile

import (
	"bytes"
	"errors"
	"io"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// Write writes and syncs a file. It does not sync the directory.
func Write(disk vfs.FS, path string, content io.Reader) error {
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

// Replace atomically replaces a file in dir. After a crash, the file has either the old or the new content.
func Replace(disk vfs.FS, dir, name string, content []byte) error {
	path := disk.PathJoin(dir, name)
	if err := Write(disk, path+".new", bytes.NewReader(content)); err != nil {
		return err
	}

	// If the process stops here, the .new file is left behind until the next call overwrites it.
	if err := disk.Rename(path+".new", path); err != nil {
		return err
	}
	return durable.SyncDir(disk.OpenDir, dir)
}
