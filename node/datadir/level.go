package datadir

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
)

// newerMark follows the format of the Raft logs in the identity file. It stops programs below fsm.MinLevel: they
// refuse a format that they do not know, and print it. It is stored, so it never changes.
const newerMark = " (upgraded: needs a newer version of Holdfast)"

// KeepLevel records that the cluster has reached a feature level, so that older programs refuse the data directory.
// Until then, the directory has nothing that the oldest member could not read, and the node can go back to its version.
func (d *Dir) KeepLevel(level int) error {
	if level <= d.identity.Load().Level {
		return nil
	}
	if err := d.change(func(id *identity) { id.Level = level }); err != nil {
		return err
	}
	d.options.Logger.Info("the cluster has reached a feature level; older versions can no longer use this data", "feature_level", level)
	return nil
}

func errTooOld(dir string) error {
	return fmt.Errorf("data directory %s is from before feature level %d and was not changed: %s", dir, fsm.MinLevel, fsm.AdviceTooOld)
}

// checkNotTooOld returns an error if the directory belongs to a cluster below fsm.MinLevel. It changes no file.
//
// A member's identity without a level does not prove that: b01553cd stores the level only when it first reads the
// topology. So the stored topology decides. A node that has stored none has no replica of a shard either.
func (d *Dir) checkNotTooOld(ctx context.Context, id identity) error {
	if id.Level >= fsm.MinLevel || id.ClusterID == "" {
		return nil
	}
	t, found, err := d.storedTopology(ctx)
	if err != nil {
		return fmt.Errorf("read the feature level of data directory %s: %w", d.options.Path, err)
	}
	if found && t.Level() < fsm.MinLevel {
		return errTooOld(d.options.Path)
	}
	return nil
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
		FS: unlocked{d.disk}, Dir: d.path(stateDir), Keys: keys, Divide: registry.Divide, ReadOnly: true, OnFatal: ExitUnreadable,
	})
	if err != nil {
		return t, false, err
	}
	view := state.Shard(catalogGroup).View()
	t, found, err = catalog.ReadTopology(catalog.View(view), nil)
	return t, found, errors.Join(err, view.Close(), state.Close())
}

// storedKeys returns the keys of the directory, or nil if it is plain. Unlike openKeys, it encrypts nothing.
func (d *Dir) storedKeys(ctx context.Context) (keys *crypt.Keys, err error) {
	var ring crypt.Ring
	if load := d.options.Encryption.Ring; load != nil {
		if ring, err = load(ctx); err != nil {
			return nil, err
		}
	}
	return readKeys(d.disk, d.options.Path, ring)
}

// unlocked is a file system that takes no locks. Taking one creates or truncates the lock file.
type unlocked struct{ vfs.FS }

// Lock implements vfs.FS.
func (unlocked) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }
