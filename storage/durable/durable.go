// Package durable makes changes of a directory survive a power cut.
package durable

import "errors"

// File is an open directory.
type File interface {
	Sync() error
	Close() error
}

// SyncDir writes the entries of a directory to the disk. A file that was created, renamed or removed is only durable
// after that. open is os.Open, or the method OpenDir of one of Pebble's file systems.
func SyncDir[F File](open func(path string) (F, error), path string) error {
	dir, err := open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
