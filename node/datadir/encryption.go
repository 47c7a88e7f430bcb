package datadir

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
)

// Encryption configures the encryption of the data directory. The zero value turns it off.
type Encryption struct {
	// Ring loads the key ring, whose keys encrypt the directory's data keys.
	Ring func(context.Context) (crypt.Ring, error)
	// Reload is the interval at which the key ring is reloaded; 0 disables reloading.
	Reload time.Duration
}

// encryptedFiles lists the files and subdirectories of the data directory that are encrypted. The node's key is first, because
// readKeys checks it to tell whether anything is encrypted.
var encryptedFiles = []string{keyFile, keyFile + ".new", secretFile, secretFile + ".new", stateDir, raftDir, catalogDir}

// openKeys sets d.keys, and encrypts the data directory if it is still unencrypted.
func (d *Dir) openKeys(ctx context.Context) (err error) {
	disk := d.disk
	dir := d.options.Path
	if d.options.Encryption.Ring == nil {
		_, err := readKeys(disk, dir, nil)
		return err
	}

	ring, err := d.options.Encryption.Ring(ctx)
	if err != nil {
		return err
	}

	// Take the lock of the state database, which a running node holds, so that a directory in use is never rewritten.
	if err := disk.MkdirAll(disk.PathJoin(dir, stateDir), 0o700); err != nil {
		return fmt.Errorf("create the data directory: %w", err)
	}

	lock, err := disk.Lock(disk.PathJoin(dir, stateDir, "LOCK"))
	if err != nil {
		return fmt.Errorf("lock data directory %s: %w", dir, err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()

	files := 0
	d.keys, err = crypt.Open(ctx, crypt.Options{FS: disk, Dir: dir, Ring: ring, Names: encryptedFiles,
		Copy: func(keys *crypt.Keys, from, to string) error {
			if files++; files == 1 {
				d.options.Logger.Info("encrypting the data directory", "dir", dir)
			}
			if group, ok := bolt.GroupOf(from); ok {
				return bolt.EncryptCopy(keys, group, from, to)
			}
			return keys.Copy(from, to)
		},
	})
	if err == nil {
		d.options.Logger.Info("the data directory is encrypted", "key", d.keys.RingKey(), "rewritten_files", files)
	}

	return err
}

// readKeys returns the data keys of a data directory, or nil if it is unencrypted. ring may be nil.
func readKeys(disk vfs.FS, dir string, ring crypt.Ring) (*crypt.Keys, error) {
	keys, err := crypt.Read(disk, dir, ring)
	if keys == nil && err == nil {
		err = crypt.CheckUnencrypted(disk, disk.PathJoin(dir, keyFile))
	}
	return keys, err
}

// WatchKeyRing periodically reloads the key ring until ctx is done. If a reload fails, the node keeps using its data keys.
func (d *Dir) WatchKeyRing(ctx context.Context) {
	if d.keys == nil || d.options.Encryption.Reload == 0 {
		return
	}

	lastLoggedErr := ""
	for sleep.Jittered(ctx, d.options.Encryption.Reload) == nil {
		previousKey := d.keys.RingKey()
		ring, err := d.options.Encryption.Ring(ctx)
		if err == nil {
			err = d.keys.Rotate(ring)
		}

		switch {
		case ctx.Err() != nil:
			return
		case err != nil && err.Error() != lastLoggedErr:
			lastLoggedErr = err.Error()
			d.options.Logger.Error("could not reload the encryption keys: the node keeps running, but may not start again", "error", err)
		case err == nil && (lastLoggedErr != "" || d.keys.RingKey() != previousKey):
			lastLoggedErr = ""
			d.options.Logger.Info("reloaded the encryption keys", "key", d.keys.RingKey(), "previous_key", previousKey)
		}
		d.reloadFailed.Store(err != nil)
	}
}

// Keys returns the keys with which the databases are encrypted, or nil if they are not.
func (d *Dir) Keys() *crypt.Keys { return d.keys }

// EncryptionKey returns the id of the ring key that encrypts the data keys. That key alone is enough to open the directory.
// ok is false if the directory is not encrypted.
func (d *Dir) EncryptionKey() (id uint32, ok bool) {
	if d.keys == nil {
		return 0, false
	}
	return d.keys.RingKey(), true
}

// KeyReloadFailed reports whether the last attempt to reload the key ring failed.
func (d *Dir) KeyReloadFailed() bool { return d.reloadFailed.Load() }
