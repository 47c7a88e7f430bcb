// Package datadir manages the data directory of a node: its identity, its keys and the locations of its databases.
//
//	node.json       the ids of node and cluster, the format of the logs, the feature level
//	node-key.pem    the private key with which the node proves its identity
//	join-secret     the secret that other machines need to join the cluster
//	clock.json      the last known offset of the node's clock
//	lineage.json    how far this node and its peers have progressed, to detect a rolled-back directory
//	recovery.json   the node's report from before its last recovery
//	state/          the state of all groups, in Pebble
//	raft/           the Raft logs of the shards
//	catalog/        the Raft log of the catalog
//
// An encrypted directory also has the data keys of package crypt.
package datadir

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/crypt"
)

// Options says where a data directory is, and how it is stored.
type Options struct {
	Path string
	// FS is the file system; nil means the operating system's.
	FS         vfs.FS
	Encryption Encryption
	// BoltLog stores the shards' Raft logs in BoltDB files.
	BoltLog bool
	// AllowNew allows a directory that does not belong to a cluster yet.
	AllowNew bool
	Logger   *slog.Logger
	// OnFatal is called if Open cannot read the state database; see storage.Options.
	OnFatal func(error)
}

// Dir is an open data directory. It keeps no file open. Its methods are safe for concurrent use.
type Dir struct {
	options Options
	disk    vfs.FS
	key     ed25519.PrivateKey

	keys         *crypt.Keys // nil if the directory is not encrypted
	reloadFailed atomic.Bool

	// identity caches the identity file. It is updated only after the file has been replaced.
	identity   atomic.Pointer[identity]
	identityMu sync.Mutex // serializes changes to the identity
}

func newDir(o Options) *Dir {
	d := &Dir{options: o, disk: o.FS}
	if d.disk == nil {
		d.disk = vfs.Default
	}
	if o.Logger == nil {
		d.options.Logger = slog.New(slog.DiscardHandler)
	}
	return d
}

// Open prepares a data directory at node startup. It creates the directory, the identity and the key if they do not exist
// yet. If this binary must not use the directory, the error tells the operator what to do.
func Open(ctx context.Context, o Options) (*Dir, error) {
	d := newDir(o)
	if o.BoltLog && o.FS != nil {
		return nil, errors.New("BoltDB needs the real file system: choose the other Raft log")
	}

	if err := makeDir(d.disk, o.Path); err != nil {
		return nil, fmt.Errorf("create the data directory: %w", err)
	}

	id, found, err := loadIdentity(d.disk, o.Path)
	if err != nil {
		return nil, err
	}

	verified, err := d.checkNotTooOld(ctx, id)
	if err != nil {
		return nil, err
	}

	if o.FS == nil { // only the real file system has owners and modes
		if err := d.protect(); err != nil {
			return nil, err
		}
	}

	if err := id.checkRecovered(); err != nil {
		return nil, err
	}

	format := logPebble
	if o.BoltLog {
		format = logBolt
	}

	formatChanged, err := id.useLog(format)
	if err != nil {
		return nil, err
	}

	if err := d.openKeys(ctx); err != nil {
		return nil, err
	}
	if err := d.checkParts(id, found); err != nil {
		return nil, err
	}
	if id.ClusterID == "" && !o.AllowNew {
		return nil, fmt.Errorf("data directory %s belongs to no cluster yet: start with --bootstrap to create a cluster, or with --join to join one", o.Path)
	}

	key, keyChanged, err := id.openKey(d.keys.FS(d.disk), o.Path)
	if err != nil {
		return nil, err
	}

	levelChanged := id.ClusterID == "" && id.Level == 0
	if levelChanged {
		id.Level = fsm.MinLevel
	}

	minLevelChanged := verified && id.MinLevel < fsm.MinLevel
	if minLevelChanged {
		id.MinLevel = fsm.MinLevel
	}

	if formatChanged || keyChanged || levelChanged || minLevelChanged {
		if err := id.save(d.disk, o.Path); err != nil {
			return nil, err
		}
	}

	d.key = key
	d.identity.Store(&id)
	return d, nil
}

// NodeID returns the id of the node that owns the directory.
func (d *Dir) NodeID() string { return d.identity.Load().NodeID }

// ClusterID returns the id of the node's cluster, or "" if it belongs to none yet.
func (d *Dir) ClusterID() string { return d.identity.Load().ClusterID }

// SetClusterID records that the node belongs to a cluster. All databases must exist by then.
func (d *Dir) SetClusterID(clusterID string) error {
	return d.updateIdentity(func(id *identity) { id.ClusterID = clusterID })
}

// updateIdentity applies edit to a copy of the identity, persists the copy and then publishes it.
func (d *Dir) updateIdentity(edit func(*identity)) error {
	d.identityMu.Lock()
	defer d.identityMu.Unlock()

	id := *d.identity.Load()
	edit(&id)
	if err := id.save(d.disk, d.options.Path); err != nil {
		return err
	}

	d.identity.Store(&id)
	return nil
}

// PrivateKey returns the key that identifies the node to the others.
func (d *Dir) PrivateKey() ed25519.PrivateKey { return d.key }

// PublicKey returns the node's public key as the catalog stores it.
func (d *Dir) PublicKey() string { return d.identity.Load().Key }

// Usage returns the size and the free space of the disk.
func (d *Dir) Usage() (vfs.DiskUsage, error) { return d.disk.GetDiskUsage(d.options.Path) }

func (d *Dir) path(names ...string) string {
	return d.disk.PathJoin(append([]string{d.options.Path}, names...)...)
}
