package datadir

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// reportFile holds the node's report from before its last recovery, so that a retry computes the same plan.
const reportFile = "recovery.json"

// OpenStopped opens the data directory of a stopped cluster member without modifying it. It checks that the directory
// is complete and not in use. Of the options, it uses Path, FS and Encryption.
func OpenStopped(ctx context.Context, o Options) (_ *Dir, err error) {
	d := newDir(o)
	id, _, err := loadIdentity(d.disk, o.Path)
	if err != nil {
		return nil, err
	}
	if id.ClusterID == "" {
		return nil, fmt.Errorf("%s is not the data directory of a member of a cluster: check --data", o.Path)
	}

	if info, err := os.Stat(d.path(identityFile)); err == nil && o.FS == nil {
		if uid, ok := ownerOf(info); ok && uid != os.Geteuid() {
			return nil, fmt.Errorf("data directory %s belongs to user %d: run this as that user, or the node cannot read the new files", o.Path, uid)
		}
	}

	if _, err := d.checkNotTooOld(ctx, id); err != nil {
		return nil, err
	}

	d.options.BoltLog = id.RaftLog == logBolt
	if err := d.checkParts(id, true); err != nil {
		return nil, err
	}

	lock, err := d.disk.Lock(d.path(stateDir, "LOCK"))
	if err != nil {
		return nil, fmt.Errorf("cannot lock data directory %s: stop the node first: %w", o.Path, err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }() // release the lock, so that the state database can be opened

	if d.keys, err = d.storedKeys(ctx); err != nil {
		return nil, err
	}

	d.identity.Store(&id)
	return d, nil
}

// LacksLog reports whether the directory is known to have no Raft log for a shard. Callers check this first, because
// opening a missing log would create it.
func (d *Dir) LacksLog(shard uint32) bool {
	if !d.options.BoltLog {
		return false // all shards share one database
	}
	_, err := d.disk.Stat(d.path(raftDir, boltFile(shard)))
	return errors.Is(err, fs.ErrNotExist)
}

// PendingRecoveryCode returns the confirmation code of an unfinished recovery, or "" if there is none.
func (d *Dir) PendingRecoveryCode() string { return d.identity.Load().Recovering }

// CheckRecovered returns an error with advice if a recovery was started but not completed.
func (d *Dir) CheckRecovered() error { return d.identity.Load().checkRecovered() }

// BeginRecovery stores the node's report as JSON and marks the directory, so that no node starts on it before EndRecovery.
func (d *Dir) BeginRecovery(code string, report any) error {
	text, err := json.Marshal(report)
	if err == nil {
		err = privatefile.Replace(d.disk, d.options.Path, reportFile, text)
	}
	if err != nil {
		return fmt.Errorf("store the report: %w", err)
	}

	return d.updateIdentity(func(id *identity) {
		id.Recovering = code
		id.Level = fsm.Level // the recovery writes with the formats of this binary
	})
}

// ReadReport decodes the report that BeginRecovery has stored.
func (d *Dir) ReadReport(report any) error {
	f, err := d.disk.Open(d.path(reportFile))
	if err != nil {
		return err
	}
	return errors.Join(json.NewDecoder(f).Decode(report), f.Close())
}

// EndRecovery makes the node a member of the recovered cluster.
func (d *Dir) EndRecovery(clusterID string) error {
	return d.updateIdentity(func(id *identity) {
		id.ClusterID = clusterID
		id.Recovering = ""
	})
}
