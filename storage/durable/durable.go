// Package durable syncs directories, so that file creations, renames and removals survive a power loss.
package durable

import "errors"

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
