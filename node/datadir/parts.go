package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/manifest"
	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
)

// The identity file and the databases are only valid together: the Raft logs contain the votes and entries that this node id has
// promised to keep, and the state is derived from the logs. A missing part must not be recreated under the same identity. Otherwise
// the node could vote twice in a term, and acknowledged entries could be lost even though a quorum is up.

// Database is a database inside the data directory.
type Database struct {
	Path string
	// Bolt is true for a folder of BoltDB files, and false for a Pebble database.
	Bolt bool
}

// OpenLogs opens the database as Raft logs. It sets o.Dir itself. If o.OnFatal is nil, a failure of Pebble calls ExitUnreadable.
func (p Database) OpenLogs(o raftlog.Options) (logs raftlog.Provider, err error) {
	if p.Bolt {
		logs, err = bolt.Open(bolt.Options{Dir: p.Path, Keys: o.Keys, ReadOnly: o.ReadOnly, OnSync: o.OnSync, OnFatal: o.OnFatal})
	} else {
		o.Dir = p.Path
		if o.OnFatal == nil {
			o.OnFatal = ExitUnreadable
		}
		logs, err = raftlog.Open(o)
	}

	if err != nil {
		return nil, err // logs would be a non-nil interface with a nil pointer
	}
	return logs, nil
}

const stateDir, raftDir, catalogDir = "state", "raft", "catalog"

// catalogGroup is the id of the catalog's Raft group.
const catalogGroup = 0

// State returns the location of the state database, which all groups share.
func (d *Dir) State() Database { return Database{Path: d.path(stateDir)} }

// ShardLogs returns the location of the shards' Raft logs.
func (d *Dir) ShardLogs() Database { return Database{Path: d.path(raftDir), Bolt: d.options.BoltLog} }

// CatalogLog returns the location of the catalog's Raft log. BoltDB needs real files, so on any other file system the log
// has the same format as the shards' logs.
func (d *Dir) CatalogLog() Database {
	return Database{Path: d.path(catalogDir), Bolt: d.options.FS == nil}
}

func boltFile(group uint32) string { return fmt.Sprintf("group-%d.db", group) }

// AdviceLost is the suffix of error messages about something that is missing from a data directory.
const AdviceLost = "restore it; if it is lost, " + AdviceReplace

// AdviceReplace is the suffix of error messages about a data directory that the node can no longer use.
const AdviceReplace = "move the whole data directory away and start with --join, so that the node joins the cluster as a new one. " +
	"Keep the old directory until the cluster is healthy: it may have the only copy of some writes"

// checkParts returns an error if a database or the identity file is missing from a directory that should have it.
func (d *Dir) checkParts(id identity, hasIdentity bool) error {
	dir := d.options.Path
	for _, p := range []Database{d.State(), d.ShardLogs(), d.CatalogLog()} {
		exists, err := p.exists(d.disk)
		switch {
		case err != nil:
			return fmt.Errorf("data directory %s: %w", dir, err)
		case exists && !hasIdentity: // the identity is written before anything else
			return fmt.Errorf("data directory %s has data in %s, but no identity: %s is missing: %s",
				dir, d.disk.PathBase(p.Path), identityFile, AdviceLost)
		case !exists && id.ClusterID != "": // the cluster id is written after all parts exist
			return fmt.Errorf("%s is missing or empty, but according to %s this node is a member of cluster %s and may have voted: %s",
				p.Path, identityFile, id.ClusterID, AdviceLost)
		}
	}

	return nil
}

func (p Database) exists(filesystem vfs.FS) (bool, error) {
	path := p.Path
	if p.Bolt {
		if filesystem.PathBase(path) == catalogDir {
			path = filesystem.PathJoin(path, boltFile(catalogGroup))
		}

		_, err := filesystem.Stat(path)
		if errors.Is(err, fs.ErrNotExist) {
			return false, nil
		}
		return err == nil, err
	}

	found, err := pebble.Peek(path, filesystem)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("inspect %s: %w", path, err)
	}
	return found.Exists, nil
}

// WithAdvice adds advice to an error that reports damaged data in the directory dir. It returns other errors unchanged.
func WithAdvice(dir string, err error) error {
	if !isCorruption(err) {
		return err
	}
	return fmt.Errorf("%w: the data directory %s is damaged: %s", err, dir, AdviceReplace)
}

// isCorruption reports whether err indicates on-disk corruption.
func isCorruption(err error) bool {
	if errors.Is(err, pebble.ErrCorruption) || errors.Is(err, raftlog.ErrCorrupt) || errors.Is(err, storage.ErrCorrupt) || errors.Is(err, manifest.ErrCorrupt) ||
		errors.Is(err, crypt.ErrCorrupt) {
		return true
	}
	return err != nil && slices.ContainsFunc(corruptionMessages, func(words string) bool { return strings.Contains(err.Error(), words) })
}

// corruptionMessages identify corruption for which Pebble has no sentinel error. Pebble logs the first string when it
// detects corruption while running, and returns the others when it opens a database.
var corruptionMessages = []string{"on-disk corruption", "malformed manifest", "object size mismatch", "unknown to the objstorage provider"}
