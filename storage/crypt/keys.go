// Package crypt encrypts the files of a directory. There are three levels of keys:
//
//   - The operator's key ring is never stored here. Its primary key encrypts KeysFile and nothing else, so a rotation
//     replaces one small file.
//   - KeysFile contains the data keys of the directory. Each rotation adds one, and new files use the newest.
//   - Each file, and each sealed value, has its own key, derived from a data key and a random salt.
//
// A directory is encrypted completely or not at all, so the content of a file never decides whether it is decrypted.
// Otherwise a log with a damaged header could pass for a plain log without entries.
package crypt

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable"
)

// KeysFile is the name of the file with the data keys. A directory is encrypted if it has this file.
const KeysFile = "encryption.json"

const (
	version  = 1
	keyBytes = 32
	// maxDataKeys bounds KeysFile. Further rotations change only the key of the ring.
	maxDataKeys = 4096
	maxKeysFile = 1 << 20
)

// ErrCorrupt is returned, wrapped, for a header, a value or a KeysFile that fails its checks.
var ErrCorrupt = errors.New("crypt: corrupt data")

// ErrMissingKey is returned, wrapped, if a directory is encrypted with a key that was not given.
var ErrMissingKey = errors.New("encryption key is missing")

// Ring is an immutable set of keys for authenticated encryption. The primary key encrypts, and all keys decrypt.
type Ring interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
	Primary() uint32
	Has(id uint32) bool
}

// stored is the content of KeysFile.
type stored struct {
	Version  int    `json:"version"`
	RingKey  uint32 `json:"ring_key"`
	Stage    stage  `json:"stage"`
	DataKeys []byte `json:"data_keys"` // encrypted
}

func (s *stored) associated() []byte {
	return fmt.Appendf(nil, "holdfast data keys %d %d %s", s.Version, s.RingKey, s.Stage)
}

// decrypt returns the data keys. dir is for errors.
func (s *stored) decrypt(ring Ring, dir string) ([]byte, error) {
	switch {
	case ring == nil:
		return nil, fmt.Errorf("%w: %s is encrypted with key %d: pass the key ring with --encryption-keys", ErrMissingKey, dir, s.RingKey)
	case !ring.Has(s.RingKey):
		return nil, fmt.Errorf("%w: %s is encrypted with key %d, which is not in the key ring: use a ring that still has this key", ErrMissingKey, dir, s.RingKey)
	}

	keys, err := ring.Decrypt(s.DataKeys, s.associated())
	if err != nil || len(keys) == 0 || len(keys)%keyBytes != 0 {
		// Not ErrCorrupt: the advice for that is to delete the directory, but the ring may be the damaged one.
		return nil, fmt.Errorf("key %d does not decrypt %s in %s: the key ring or this file is damaged: try a copy of the ring", s.RingKey, KeysFile, dir)
	}
	return keys, nil
}

// load reads KeysFile. It returns nil if there is none.
func load(disk vfs.FS, dir string) (*stored, error) {
	path := disk.PathJoin(dir, KeysFile)
	text, err := readStart(disk, path, maxKeysFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	s := new(stored)
	if err := json.Unmarshal(text, s); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrCorrupt, path, err)
	}
	if s.Version != version {
		return nil, fmt.Errorf("%s has format %d, but this program reads format %d: use the version that wrote it", path, s.Version, version)
	}
	return s, nil
}

// Status describes the encryption of a directory.
type Status struct {
	// Encrypted reports whether the directory needs a key. Complete reports that no plain files are left.
	Encrypted, Complete bool
	// RingKey is the only key of the ring that the directory needs.
	RingKey uint32
}

// ReadStatus returns the status of a directory, which may be in use. It needs no keys.
func ReadStatus(disk vfs.FS, dir string) (Status, error) {
	s, err := load(disk, dir)
	if s == nil {
		return Status{}, err
	}
	return Status{Encrypted: true, Complete: s.Stage == complete, RingKey: s.RingKey}, nil
}

// Keys are the data keys of a directory. Its methods are safe for concurrent use, but calls of Use must not overlap.
type Keys struct {
	disk    vfs.FS
	dir     string
	current atomic.Pointer[keySet]
	unsure  bool // the last save failed, so KeysFile may have the old or the new content
}

// keySet is a KeysFile that is durable.
type keySet struct {
	stored
	keys []byte // the data keys, oldest first
}

// Read returns the keys of a directory, or nil if it is not encrypted. It changes nothing on disk. ring may be nil.
func Read(disk vfs.FS, dir string, ring Ring) (*Keys, error) {
	k, err := read(disk, dir, ring)
	if k != nil && k.current.Load().Stage != complete {
		return nil, fmt.Errorf("the encryption of %s was interrupted: start the node to finish it", dir)
	}
	return k, err
}

func read(disk vfs.FS, dir string, ring Ring) (*Keys, error) {
	s, err := load(disk, dir)
	if s == nil {
		return nil, err
	}

	keys, err := s.decrypt(ring, dir)
	if err != nil {
		return nil, err
	}

	k := &Keys{disk: disk, dir: dir}
	k.current.Store(&keySet{*s, keys})
	return k, nil
}

// RingKey returns the only key of the ring that the directory needs.
func (k *Keys) RingKey() uint32 { return k.current.Load().RingKey }

// Use changes to the primary key of ring. It refuses a ring that cannot decrypt the directory.
func (k *Keys) Use(ring Ring) error {
	now := k.current.Load()
	if _, err := now.decrypt(ring, k.dir); err != nil {
		return err
	}
	if ring.Primary() == now.RingKey && !k.unsure {
		return nil
	}

	keys := now.keys
	if len(keys) < maxDataKeys*keyBytes { // the old key and an old copy of KeysFile must not decrypt future files
		keys = slices.Concat(keys, random(keyBytes))
	}
	return k.save(ring, now.Stage, keys)
}

// save replaces KeysFile atomically. The keys are used only once they are durable.
func (k *Keys) save(ring Ring, at stage, keys []byte) (err error) {
	s := stored{Version: version, RingKey: ring.Primary(), Stage: at}
	if s.DataKeys, err = ring.Encrypt(keys, s.associated()); err != nil {
		return fmt.Errorf("encrypt the data keys: %w", err)
	}

	text, err := json.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode the data keys: %w", err)
	}

	path := k.disk.PathJoin(k.dir, KeysFile)
	err = writeFile(k.disk, path+".new", bytes.NewReader(append(text, '\n')))
	if err == nil {
		err = k.disk.Rename(path+".new", path)
	}
	if err == nil {
		err = durable.SyncDir(k.disk.OpenDir, k.dir)
	}
	if k.unsure = err != nil; k.unsure {
		return fmt.Errorf("write %s: %w", path, err)
	}

	k.current.Store(&keySet{s, keys})
	return nil
}

func random(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails: crypto/rand stops the process instead
	return b
}

// readStart returns up to n bytes from the start of a file.
func readStart(disk vfs.FS, path string, n int64) ([]byte, error) {
	f, err := disk.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, n))
}
