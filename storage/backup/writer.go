package backup

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/gofrs/flock"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// MaxSkew is the tolerated clock skew: a new backup may be at most this much older than the newest one in its
// directory. A backup dated in the future would otherwise always be treated as the newest, and Prune would keep it while
// deleting backups that are really more recent.
const MaxSkew = 10 * time.Minute

// Writer writes one backup. It is not safe for concurrent use, but several Writers may use one directory.
type Writer struct {
	dir      string
	manifest Manifest
	codec    *codec
	lock     *flock.Flock

	shard      int             // index of the shard that is being written
	lastKey    []byte          // the last key added to that shard
	rows       []byte          // the chunk that is being filled
	dirsToSync map[string]bool // directories to sync before the manifest is written
	written    int64           // bytes of new chunks
	err        error           // sticky: set by a failed Add, by Commit and by Close
}

// Create starts a backup, creating the directory if necessary. The Writer fills in ID, Encryption and Types in its copy
// of m. The backup is unencrypted if ring is nil. The caller must close the Writer.
func Create(ctx context.Context, dir string, m Manifest, ring Ring) (*Writer, error) {
	w := &Writer{dir: dir, manifest: m, lock: newLock(dir, os.O_RDWR|os.O_CREATE)}

	// Commit must also sync the parent of every directory that is about to be created.
	w.dirsToSync = map[string]bool{dir: true, filepath.Join(dir, chunksDir): true}
	for path := filepath.Clean(dir); path != filepath.Dir(path); path = filepath.Dir(path) {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			w.dirsToSync[filepath.Dir(path)] = true
		}
	}

	for _, name := range []string{manifestsDir, chunksDir, tmpDir} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			return nil, err
		}
	}

	if _, err := w.lock.TryRLockContext(ctx, lockRetry); err != nil {
		return nil, fmt.Errorf("lock %s: %w", dir, err)
	}

	w.manifest.Created = m.Created.UTC()
	w.manifest.Shards = slices.Clone(m.Shards)
	w.manifest.ID = w.manifest.Created.Format("20060102T150405.000Z-") + rand.Text()[:6]
	if err := w.prepare(ring); err != nil {
		return nil, errors.Join(err, w.Close())
	}
	return w, nil
}

// prepare checks that the new backup is compatible with the previous one, and sets up the codec. The previous secret is
// reused until the ring's primary key changes, because chunks can be deduplicated only under the same secret.
func (w *Writer) prepare(ring Ring) (err error) {
	m := &w.manifest
	switch previous := Newest(w.dir); {
	case previous == nil:
	case previous.ClusterID != m.ClusterID: // after a disaster, backups of an empty cluster must not displace the real ones
		return fmt.Errorf("%w: %s has backups of cluster %s; choose another directory", ErrMixed, w.dir, previous.ClusterID)
	case previous.Created.Sub(m.Created) > MaxSkew:
		return fmt.Errorf("%w: %s is from the future; correct the clock or remove that file", ErrMixed, manifestPath(w.dir, previous.ID))
	case previous.Encryption != nil && ring == nil:
		return fmt.Errorf("%w: %s has encrypted backups; give the keys or choose another directory", ErrMixed, w.dir)
	case previous.Encryption == nil && ring != nil:
		return fmt.Errorf("%w: %s has plain backups; choose another directory for encrypted ones", ErrMixed, w.dir)
	case ring != nil && previous.Encryption.Key == ring.Primary():
		m.Encryption = previous.Encryption
	}

	if ring != nil && m.Encryption == nil {
		secret := make([]byte, secretBytes)
		_, _ = rand.Read(secret) // never fails
		m.Encryption = &Encryption{Key: ring.Primary()}
		if m.Encryption.Secret, err = ring.Encrypt(secret, []byte(secretAssociatedData)); err != nil {
			return err
		}
	}

	w.codec, err = newCodec(m.Encryption, ring)
	return err
}

// Newest returns the newest manifest that can be read, or nil. It does not verify the manifest's MAC.
func Newest(dir string) *Manifest {
	ids, _ := IDs(dir)
	for _, id := range slices.Backward(ids) {
		if m, _, err := readManifest(dir, id); err == nil {
			return m
		}
	}
	return nil
}

// Add adds a row. Shards must be added in the order in which the manifest lists them, and each shard's keys in ascending order.
func (w *Writer) Add(shard uint32, key, value []byte) error {
	if w.err == nil {
		w.err = w.add(shard, key, value)
	}
	return w.err
}

func (w *Writer) add(shard uint32, key, value []byte) error {
	shards := w.manifest.Shards
	for w.shard < len(shards) && shards[w.shard].ID != shard {
		if err := w.flush(); err != nil {
			return err
		}
		w.shard++
		w.lastKey = nil
	}

	size := len(key) + len(value)
	if w.shard == len(shards) || bytes.Compare(key, w.lastKey) <= 0 || size > maxRow {
		return fmt.Errorf("a row of shard %d is out of order or too large", shard)
	}

	s := &shards[w.shard]
	startsNewType := len(w.lastKey) == 0 || w.lastKey[0] != key[0]
	if startsNewType {
		if err := w.flush(); err != nil {
			return err
		}
		s.Types = append(s.Types, Type{ID: key[0]})
	}

	t := &s.Types[len(s.Types)-1]
	t.Rows++
	t.Bytes += int64(size)

	w.lastKey = append(w.lastKey[:0], key...)
	w.rows = AppendRow(w.rows, key, value)
	if w.codec.isBoundary(len(w.rows), key, value) {
		return w.flush()
	}
	return nil
}

// flush ends the current chunk and stores it, unless the directory already has it. An existing chunk is verified before
// it is reused, so that a new backup never inherits corruption.
func (w *Writer) flush() error {
	if len(w.rows) == 0 {
		return nil
	}

	name := w.codec.name(w.rows)
	path := chunkPath(w.dir, name)

	if _, err := readChunk(w.dir, name, w.codec); err != nil {
		stored, err := w.codec.encode(name, w.rows)
		if err != nil {
			return err
		}

		if err := writeFile(w.dir, path, stored); err != nil {
			return err
		}
		w.written += int64(len(stored))
	}

	// Sync the directory even for an existing chunk, because its writer may have crashed before doing so.
	w.dirsToSync[filepath.Dir(path)] = true

	types := w.manifest.Shards[w.shard].Types
	t := &types[len(types)-1]
	t.Chunks = append(t.Chunks, name)
	w.rows = w.rows[:0]
	return nil
}

// BytesWritten returns the size of the chunks that were added to the directory.
func (w *Writer) BytesWritten() int64 { return w.written }

// Commit completes the backup and makes it durable. names maps data type IDs to their names.
func (w *Writer) Commit(names map[uint8]string) (*Manifest, error) {
	if w.err != nil {
		return nil, w.err
	}

	w.err = fs.ErrClosed
	if err := w.flush(); err != nil {
		return nil, err
	}

	for path := range w.dirsToSync {
		if err := durable.SyncDir(os.Open, path); err != nil {
			return nil, err
		}
	}

	m := &w.manifest
	for t := range m.types {
		t.Name = names[t.ID]
	}

	if err := m.validate(); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}

	text, err := encodeManifest(m, w.codec)
	if err != nil {
		return nil, err
	}
	if len(text) > maxManifest {
		return nil, errors.New("the backup has too many chunks")
	}
	if err := writeFile(w.dir, manifestPath(w.dir, m.ID), text); err != nil {
		return nil, err
	}

	return m, durable.SyncDir(os.Open, filepath.Join(w.dir, manifestsDir))
}

// Close releases the directory's lock. If Commit was not called, the chunks remain until a later backup reuses them or
// Prune deletes them.
func (w *Writer) Close() error {
	w.err = fs.ErrClosed
	return w.lock.Close()
}
