package datadir

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// upgradedSuffix is appended to the Raft log format in the identity file. It locks out binaries below fsm.MinLevel, which
// reject an unknown format and print it. The text is stored, so it must never change.
const upgradedSuffix = " (upgraded: needs a newer version of Holdfast)"

// SaveFeatureLevel records that the cluster has reached a feature level, so that older binaries reject the data directory. Until
// then, the directory contains nothing that the oldest member cannot read, and the node can be downgraded to that version.
func (d *Dir) SaveFeatureLevel(level int) error {
	if level <= d.identity.Load().Level {
		return nil
	}
	if err := d.updateIdentity(func(id *identity) { id.Level = level }); err != nil {
		return err
	}

	d.options.Logger.Info("the cluster has reached a feature level; older versions can no longer use this data", "feature_level", level)
	return nil
}

func errTooOld(dir string) error {
	return fmt.Errorf("data directory %s has data from before feature level %d and was not changed: %s", dir, fsm.MinLevel, fsm.AdviceTooOld)
}

// checkNotTooOld returns an error if the directory contains data from before fsm.MinLevel, which this binary cannot use.
// It modifies no file. verified reports whether later starts can skip the check.
func (d *Dir) checkNotTooOld(ctx context.Context, id identity) (verified bool, _ error) {
	if id.MinLevel >= fsm.MinLevel || id.ClusterID == "" {
		return true, nil
	}

	// Read the level from the catalog, because id.Level is not reliable: the build from commit b01553cd stores it only
	// when it first reads the topology, and also stores it in older directories that it upgrades.
	t, found, err := d.storedTopology(ctx)
	switch {
	case err != nil && id.Level < fsm.MinLevel:
		return false, fmt.Errorf("read the feature level of data directory %s: %w", d.options.Path, err)
	case err != nil:
		return false, nil //nolint:nilerr // startup later reports the cause with advice, or completes an interrupted encryption
	case !found:
		return false, nil // a node that has stored no topology has no replica of a shard either
	case t.Level() < fsm.MinLevel:
		return false, errTooOld(d.options.Path)
	}

	// Check the logs too: a node would stop at a log entry from before fsm.MinLevel, and so would every new replica that receives the
	// entry from it.
	hasOld, err := d.hasOldEntries(ctx, id, &t)
	if hasOld {
		return false, errTooOld(d.options.Path)
	}
	return err == nil, nil // an unreadable log is reported later during startup
}

// hasOldEntries reports whether a Raft log has entries from before fsm.MinLevel.
func (d *Dir) hasOldEntries(ctx context.Context, id identity, t *catalog.Topology) (bool, error) {
	keys, err := d.storedKeys(ctx)
	if err != nil {
		return false, err
	}

	found, err := d.anyStartsBelowMinLevel(d.CatalogLog(), keys, []uint32{catalogGroup})
	if found || err != nil {
		return found, err
	}

	var shards []uint32
	for _, shard := range t.Shards {
		shards = append(shards, shard.ID)
	}

	// Use the log format from the identity. Open checks later that the flags agree with it.
	return d.anyStartsBelowMinLevel(Database{Path: d.path(raftDir), Bolt: id.RaftLog == logBolt}, keys, shards)
}

// anyStartsBelowMinLevel opens the given log database read-only, and reports whether startsBelowMinLevel is true for any of the
// groups.
func (d *Dir) anyStartsBelowMinLevel(where Database, keys *crypt.Keys, groups []uint32) (found bool, err error) {
	logs, err := where.OpenLogs(raftlog.Options{FS: noLockFS{d.disk}, Keys: keys, ReadOnly: true})
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, logs.Close()) }()

	for _, group := range groups {
		if _, err := d.disk.Stat(d.disk.PathJoin(where.Path, boltFile(group))); where.Bolt && err != nil {
			continue // this node has no replica of the shard
		}

		log, err := logs.Open(group)
		if err != nil {
			return false, err
		}

		found, err := startsBelowMinLevel(group, log)
		if err = errors.Join(err, log.Close()); found || err != nil {
			return found, err
		}
	}

	return false, nil
}

// startsBelowMinLevel reports whether the first log entry that carries a feature level is from before fsm.MinLevel. From that
// level on, a cluster's level never decreases, so later entries need not be read.
func startsBelowMinLevel(group uint32, log raftlog.Log) (bool, error) {
	first, firstErr := log.FirstIndex()
	last, lastErr := log.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil {
		return false, err
	}

	for index := max(first, 1); index <= last; index++ {
		var stored raft.Log
		err := log.GetLog(index, &stored)
		if errors.Is(err, raft.ErrLogNotFound) { // a gap that a received snapshot has left
			continue
		}
		if err != nil {
			return false, err
		}
		if stored.Type != raft.LogCommand {
			continue
		}

		entry, err := fsm.DecodeEntry(stored.Data)
		if err != nil {
			return false, err
		}

		executes := entry.Kind == fsm.Sweep || len(entry.Frames) > 0
		isUnstamped := group == catalogGroup && entry.Level == 0 // see fsm.Entry.Level
		if executes && !isUnstamped {
			return entry.Level < fsm.MinLevel, nil
		}
	}

	return false, nil
}

// storedTopology reads the topology from the state database.
func (d *Dir) storedTopology(ctx context.Context) (t catalog.Topology, found bool, err error) {
	if exists, err := d.State().exists(d.disk); err != nil || !exists {
		return t, false, err // checkParts reports a missing database
	}

	keys, err := d.storedKeys(ctx)
	if err != nil {
		return t, false, err
	}

	registry, err := fsm.New() // no shard is read, so no data type is needed
	if err != nil {
		return t, false, err
	}

	state, err := storage.Open(storage.Options{
		FS: noLockFS{d.disk}, Dir: d.path(stateDir), Keys: keys, Divide: registry.Divide, ReadOnly: true, OnFatal: d.options.OnFatal,
	})
	if err != nil {
		return t, false, err
	}

	view := state.Shard(catalogGroup).View()
	t, found, err = catalog.ReadTopology(catalog.View(view), nil)
	return t, found, errors.Join(err, view.Close(), state.Close())
}

// storedKeys returns the data keys of the directory, or nil if it is unencrypted. Unlike openKeys, it encrypts nothing.
func (d *Dir) storedKeys(ctx context.Context) (keys *crypt.Keys, err error) {
	var ring crypt.Ring
	if load := d.options.Encryption.Ring; load != nil {
		if ring, err = load(ctx); err != nil {
			return nil, err
		}
	}
	return readKeys(d.disk, d.options.Path, ring)
}

// noLockFS is a file system whose Lock is a no-op. A real lock would create or truncate the lock file.
type noLockFS struct{ vfs.FS }

// Lock implements vfs.FS.
func (noLockFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }
