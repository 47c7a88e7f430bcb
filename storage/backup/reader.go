package backup

import (
	"bytes"
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/gofrs/flock"
)

// Backup is an open backup. Prune cannot run until it is closed. Its methods are safe for concurrent use.
type Backup struct {
	Manifest
	dir   string
	codec *codec
	lock  *flock.Flock
}

// Open opens a backup, or the newest one if id is empty. It writes nothing. ring must be nil for an unencrypted backup.
func Open(ctx context.Context, dir, id string, ring Ring) (*Backup, error) {
	b := &Backup{dir: dir, lock: newLock(dir, os.O_RDONLY)}

	// Locking is best effort: a copied directory may lack the lock file, or be on a file system without locks.
	if _, err := b.lock.TryRLockContext(ctx, lockRetry); err != nil && ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err := b.load(id, ring); err != nil {
		return nil, errors.Join(err, b.Close())
	}
	return b, nil
}

func (b *Backup) load(id string, ring Ring) error {
	switch ids, err := IDs(b.dir); {
	case err != nil:
		return err
	case id == "":
		id = ids[len(ids)-1]
	case !slices.Contains(ids, id):
		return fmt.Errorf("%w with the id %q in %s", ErrNotFound, id, b.dir)
	}

	m, e, err := readManifest(b.dir, id)
	if err != nil {
		return err
	}

	if b.codec, err = newCodec(m.Encryption, ring); err != nil {
		return err
	}
	if !hmac.Equal([]byte(e.MAC), []byte(b.codec.sign(e.Manifest))) {
		return fmt.Errorf("%w: the manifest of %s was changed", ErrCorrupt, id)
	}

	b.Manifest = *m
	return nil
}

// Rows calls f for the rows of one data type in one shard, in key order, until f returns an error. Each chunk is verified
// before f sees its rows. f may keep key and value, but must not change them.
func (b *Backup) Rows(ctx context.Context, t *Type, f func(key, value []byte) error) error {
	var last []byte
	var count, size int64
	for _, name := range t.Chunks {
		if err := ctx.Err(); err != nil {
			return err
		}

		rows, err := readChunk(b.dir, name, b.codec)
		if err != nil {
			return err
		}

		err = EachRow(rows, func(key, value []byte) error {
			if key[0] != t.ID || bytes.Compare(key, last) <= 0 {
				return fmt.Errorf("%w: chunk %s is out of order", ErrCorrupt, name)
			}

			last = key
			count++
			size += int64(len(key) + len(value))
			return f(key, value)
		})
		if err != nil {
			return err
		}
	}

	if count != t.Rows || size != t.Bytes {
		return fmt.Errorf("%w: %d rows with %d bytes instead of %d with %d", ErrCorrupt, count, size, t.Rows, t.Bytes)
	}
	return nil
}

// Verify reads all rows, and returns the joined errors, at most one per shard and data type. It calls progress with the size of
// each row, unless progress is nil.
func (b *Backup) Verify(ctx context.Context, progress func(bytes int)) error {
	var errs []error
	for _, s := range b.Shards {
		for i := range s.Types {
			err := b.Rows(ctx, &s.Types[i], func(key, value []byte) error {
				if progress != nil {
					progress(len(key) + len(value))
				}
				return nil
			})

			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err != nil {
				errs = append(errs, fmt.Errorf("shard %d, %s: %w", s.ID, s.Types[i].Name, err))
			}
		}
	}

	return errors.Join(errs...)
}

// Close releases the directory's lock.
func (b *Backup) Close() error { return b.lock.Close() }
