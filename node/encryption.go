package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
)

// Encryption configures the encryption of the data directory. The zero value turns it off.
type Encryption struct {
	// Ring loads the key ring.
	Ring func(context.Context) (crypt.Ring, error)
	// Reload is how often the ring is loaded again; 0 means never.
	Reload time.Duration
}

// encryptedFiles are the names in the data directory that are encrypted. The node's key is first, so that versions
// without encryption refuse the directory as soon as anything in it has changed.
var encryptedFiles = []string{keyFile, keyFile + ".new", secretFile, secretFile + ".new", stateDir, raftDir, catalogDir}

// openKeys sets n.keys, and encrypts the data directory if it is still plain.
func (n *Node) openKeys(ctx context.Context, disk vfs.FS) (err error) {
	dir := n.cfg.Dir
	if n.cfg.Encryption.Ring == nil {
		_, err := readKeys(disk, dir, nil)
		return err
	}
	ring, err := n.cfg.Encryption.Ring(ctx)
	if err != nil {
		return err
	}
	// A running node of any version holds the lock of the state database.
	if err := disk.MkdirAll(disk.PathJoin(dir, stateDir), 0o700); err != nil {
		return fmt.Errorf("make the data directory: %w", err)
	}
	lock, err := disk.Lock(disk.PathJoin(dir, stateDir, "LOCK"))
	if err != nil {
		return fmt.Errorf("lock data directory %s: %w", dir, err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	files := 0
	n.keys, err = crypt.Open(ctx, crypt.Options{FS: disk, Dir: dir, Ring: ring, Names: encryptedFiles,
		Copy: func(keys *crypt.Keys, from, to string) error {
			if files++; files == 1 {
				n.log.Info("encrypting the data directory", "dir", dir)
			}
			if group, ok := bolt.GroupOf(from); ok {
				return bolt.EncryptCopy(keys, group, from, to)
			}
			return keys.Copy(from, to)
		},
	})
	if err == nil {
		n.log.Info("the data directory is encrypted", "key", n.keys.RingKey(), "rewritten_files", files)
	}
	return err
}

// readKeys returns the keys of a data directory, or nil if it is plain. ring may be nil.
func readKeys(disk vfs.FS, dir string, ring crypt.Ring) (*crypt.Keys, error) {
	keys, err := crypt.Read(disk, dir, ring)
	if keys == nil && err == nil {
		err = crypt.CheckPlain(disk, disk.PathJoin(dir, keyFile))
	}
	return keys, err
}

// reloadKeys follows the key ring until the node stops. If a ring cannot be used, the node continues with its data keys.
func (n *Node) reloadKeys() {
	if n.keys == nil || n.cfg.Encryption.Reload == 0 {
		return
	}
	logged := ""
	for wait(n.ctx, n.cfg.Encryption.Reload) == nil {
		before := n.keys.RingKey()
		ring, err := n.cfg.Encryption.Ring(n.ctx)
		if err == nil {
			err = n.keys.Use(ring)
		}
		switch {
		case n.ctx.Err() != nil:
			return
		case err != nil && err.Error() != logged:
			logged = err.Error()
			n.log.Error("could not reload the encryption keys: the node keeps running, but may not start again", "error", err)
		case err == nil && (logged != "" || n.keys.RingKey() != before):
			logged = ""
			n.log.Info("reloaded the encryption keys", "key", n.keys.RingKey(), "previous_key", before)
		}
		n.reloadFailed.Store(err != nil)
	}
}

// EncryptionKey returns the only key of the ring that the data directory needs. ok is false if it is not encrypted.
func (n *Node) EncryptionKey() (id uint32, ok bool) {
	if n.keys == nil {
		return 0, false
	}
	return n.keys.RingKey(), true
}

// KeyReloadFailed reports whether the last attempt to reload the key ring failed.
func (n *Node) KeyReloadFailed() bool { return n.reloadFailed.Load() }
