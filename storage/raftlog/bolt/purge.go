package bolt

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/bbolt"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// copySuffix is appended to the name of a log's file while a copy of it is being written.
const copySuffix = ".copy"

// Purge implements raftlog.Provider. BoltDB leaves deleted entries in its free pages, so Purge replaces each file with a copy of its
// live content. A log is blocked while it is copied, and should therefore be truncated first.
func (p *Provider) Purge(ctx context.Context) error {
	p.mu.Lock()
	logs := slices.Collect(maps.Keys(p.open))
	p.mu.Unlock()

	for _, l := range logs {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := l.rewrite(); err != nil {
			return fmt.Errorf("rewrite the Raft log of group %d: %w", l.group, err)
		}
	}
	return nil
}

// rewrite atomically replaces the log's file with a copy. If the copy cannot be made, the log continues with the old file.
func (l *log) rewrite() error {
	l.fileMu.Lock()
	defer l.fileMu.Unlock()

	if l.closed {
		return nil
	}

	// raft-boltdb does not expose its database, and locks the file while it is open.
	copyPath := l.path + copySuffix
	err := l.store.Close()
	if err == nil {
		err = copyFile(l.path, copyPath)
	}
	if err == nil {
		err = os.Rename(copyPath, l.path)
	}

	// A failure is fatal from here on. Without the sync, a power cut could bring the old file back and lose later entries.
	reopenErr := l.provider.trackWrite(func() error {
		if err := durable.SyncDir(os.Open, filepath.Dir(l.path)); err != nil {
			return err
		}
		return l.openStore()
	})
	return errors.Join(err, reopenErr, os.RemoveAll(copyPath))
}

// copyFile durably copies the live content of a BoltDB file to a new one.
func copyFile(from, to string) (err error) {
	source, err := bbolt.Open(from, 0o600, boltOptions(true))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, source.Close()) }()

	target, err := bbolt.Open(to, 0o600, boltOptions(false))
	if err != nil {
		return err
	}
	return errors.Join(bbolt.Compact(target, source, copyBytes), target.Close())
}
