// Package crypt implements encryption at rest for a directory. It uses envelope encryption with three levels of keys:
//
//   - The operator's key ring is never stored in the directory. Its primary key encrypts only KeysFile, so a key
//     rotation rewrites one small file.
//   - KeysFile holds the directory's data keys. Each rotation adds one, and new files use the newest.
//   - Each file, and each individually encrypted value, has its own key, derived from a data key and a random salt.
//
// A directory is either fully encrypted or not at all, so whether a file is decrypted never depends on its content.
// Otherwise a write-ahead log with a corrupt header could be mistaken for an empty plaintext log.
//
// keys.go manages KeysFile, derive.go derives keys and encrypts single values, fs.go is the encrypting file system, and
// convert.go encrypts an existing directory in place. The package has no goroutines or locks: a rotation publishes the
// new key set with an atomic pointer swap.
package crypt

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// KeysFile is the name of the file with the data keys. A directory is encrypted if it has this file.
const KeysFile = "encryption.json"

const (
	version  = 1
	keyBytes = 32
	// maxDataKeys bounds the size of KeysFile. Once it is reached, rotations re-encrypt the data keys without adding one.
	maxDataKeys = 4096
	maxKeysFile = 1 << 20
)

// ErrCorrupt is returned, wrapped, for a header, a value or a KeysFile that fails validation.
var ErrCorrupt = errors.New("crypt: corrupt data")

// ErrMissingKey is returned, wrapped, if a directory is encrypted with a key that is not in the key ring.
var ErrMissingKey = errors.New("encryption key is missing")

// Ring is an immutable set of keys for authenticated encryption. The primary key encrypts, and all keys decrypt.
type Ring interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
	Primary() uint32
	Has(id uint32) bool
}

// keysFileContent is the JSON content of KeysFile.
type keysFileContent struct {
	Version  int    `json:"version"`
	RingKey  uint32 `json:"ring_key"`
	Stage    stage  `json:"stage"`
	DataKeys []byte `json:"data_keys"` // concatenated, and encrypted with RingKey
}

// associatedData binds the encrypted data keys to the other fields, so that those cannot be tampered with.
func (s *keysFileContent) associatedData() []byte {
	return fmt.Appendf(nil, "holdfast data keys %d %d %s", s.Version, s.RingKey, s.Stage)
}

// decrypt returns the data keys. dir is used only in error messages.
func (s *keysFileContent) decrypt(ring Ring, dir string) ([]byte, error) {
	switch {
	case ring == nil:
		return nil, fmt.Errorf("%w: %s is encrypted with key %d: pass the key ring with --encryption-keys", ErrMissingKey, dir, s.RingKey)
	case !ring.Has(s.RingKey):
		return nil, fmt.Errorf("%w: %s is encrypted with key %d, which is not in the key ring: use a ring that still has this key", ErrMissingKey, dir, s.RingKey)
	}

	keys, err := ring.Decrypt(s.DataKeys, s.associatedData())
	if err != nil || len(keys) == 0 || len(keys)%keyBytes != 0 {
		// This is deliberately not ErrCorrupt. Operators are advised to delete a corrupt directory, but here the fault may
		// lie with the key ring.
		return nil, fmt.Errorf("key %d does not decrypt %s in %s: the key ring or this file is damaged: try a copy of the ring", s.RingKey, KeysFile, dir)
	}
	return keys, nil
}

// load reads KeysFile. It returns nil if there is none.
func load(disk vfs.FS, dir string) (*keysFileContent, error) {
	path := disk.PathJoin(dir, KeysFile)
	text, err := readStart(disk, path, maxKeysFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	s := new(keysFileContent)
	if err := json.Unmarshal(text, s); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrCorrupt, path, err)
	}
	if s.Version != version {
		return nil, fmt.Errorf("%s has format %d, but this binary reads format %d: use the version that wrote it", path, s.Version, version)
	}
	return s, nil
}

// Status describes the encryption of a directory.
type Status struct {
	// Encrypted reports whether the directory needs a key. Complete reports whether the conversion has finished, so that no
	// plaintext files remain.
	Encrypted, Complete bool
	// RingKey is the ID of the one ring key that is needed to open the directory.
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

// Keys holds the data keys of a directory. Its methods are safe for concurrent use, but calls to Rotate must not overlap.
type Keys struct {
	disk       vfs.FS
	dir        string
	current    atomic.Pointer[keySet]
	saveFailed bool // the last save failed, so KeysFile may have the old or the new content
}

// keySet is an immutable, decrypted copy of a KeysFile that is known to be durable.
type keySet struct {
	keysFileContent
	keys []byte // the concatenated data keys, oldest first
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

// RingKey returns the ID of the one ring key that is needed to open the directory.
func (k *Keys) RingKey() uint32 { return k.current.Load().RingKey }

// Rotate adds a data key and re-encrypts KeysFile with the primary key of ring. It is a no-op if the directory already
// uses that key. It returns an error if ring cannot decrypt the current KeysFile.
func (k *Keys) Rotate(ring Ring) error {
	current := k.current.Load()
	if _, err := current.decrypt(ring, k.dir); err != nil {
		return err
	}
	if ring.Primary() == current.RingKey && !k.saveFailed {
		return nil
	}

	// Add a data key, so that an attacker who has the old ring key and an old copy of KeysFile cannot decrypt files written from now on.
	keys := current.keys
	if len(keys) < maxDataKeys*keyBytes {
		keys = slices.Concat(keys, random(keyBytes))
	}
	return k.save(ring, current.Stage, keys)
}

// save replaces KeysFile atomically. The new keys take effect only once they are durable.
func (k *Keys) save(ring Ring, at stage, keys []byte) (err error) {
	s := keysFileContent{Version: version, RingKey: ring.Primary(), Stage: at}
	if s.DataKeys, err = ring.Encrypt(keys, s.associatedData()); err != nil {
		return fmt.Errorf("encrypt the data keys: %w", err)
	}

	text, err := json.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode the data keys: %w", err)
	}

	err = privatefile.Replace(k.disk, k.dir, KeysFile, append(text, '\n'))

	k.saveFailed = err != nil
	if err != nil {
		return fmt.Errorf("write %s: %w", k.disk.PathJoin(k.dir, KeysFile), err)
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
