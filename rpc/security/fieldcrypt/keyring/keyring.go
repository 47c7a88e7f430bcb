// Package keyring manages the AES-256-GCM keys that encrypt data directories and session data. They are stored as a
// Tink keyset in JSON. The primary key encrypts, and all keys of the ring decrypt. Only this package imports Tink, so
// that binaries without keys do not link it.
//
// The file contains the keys in plain text: anyone who can read the file, or the environment of the process, can
// decrypt the data. So Read rejects files that other users can access.
package keyring

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/tink-crypto/tink-go/v2/aead"
	"github.com/tink-crypto/tink-go/v2/aead/aesgcm"
	"github.com/tink-crypto/tink-go/v2/insecurecleartextkeyset"
	"github.com/tink-crypto/tink-go/v2/keyset"

	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/storage/durable"
)

// ErrInvalid is returned for data that is not a key ring.
var ErrInvalid = errors.New("not a JSON keyset with AES-256-GCM keys")

// ErrExposed is returned for files that users other than the owner can access.
var ErrExposed = errors.New("other users can access the keys: run chmod 600 on the file")

const (
	keyBytes       = 32
	maxKeysetBytes = 1 << 20
	// mountedMode is the mode of systemd's credentials, and of Kubernetes secrets with an fsGroup.
	mountedMode = 0o440
)

// Ring is an immutable set of keys. One of them is the primary key.
type Ring struct{ handle *keyset.Handle }

// Key describes a key without its secret.
type Key struct {
	ID uint32
	// Primary is true for the key that encrypts.
	Primary bool
	// Enabled is false for a key that was disabled with Tink's tools. It does not decrypt anything.
	Enabled bool
}

// New returns a ring with one new key.
func New() (*Ring, error) {
	m := keyset.NewManager()
	id, err := m.Add(aead.AES256GCMKeyTemplate())
	if err != nil {
		return nil, fmt.Errorf("make a key: %w", err)
	}
	return ring(m, id)
}

func ring(m *keyset.Manager, primary uint32) (*Ring, error) {
	if err := m.SetPrimary(primary); err != nil {
		return nil, fmt.Errorf("make a key primary: %w", err)
	}

	h, err := m.Handle()
	if err != nil {
		return nil, fmt.Errorf("make a key ring: %w", err)
	}
	return &Ring{h}, nil
}

// Prepare returns a copy of the ring with an additional key, which decrypts but does not encrypt yet. All nodes of a cluster must
// have the key before one of them encrypts with it.
func (r *Ring) Prepare() (*Ring, error) {
	if _, prepared := r.preparedKey(); prepared {
		return nil, errors.New("a new key is already prepared")
	}

	m := keyset.NewManagerFromHandle(r.handle)
	if _, err := m.Add(aead.AES256GCMKeyTemplate()); err != nil {
		return nil, fmt.Errorf("make a key: %w", err)
	}
	return ring(m, r.Primary())
}

// Rotate returns a copy of the ring with a different primary key: the prepared one if there is one, otherwise a new one.
func (r *Ring) Rotate() (*Ring, error) {
	id, prepared := r.preparedKey()
	m := keyset.NewManagerFromHandle(r.handle)

	if !prepared {
		var err error
		if id, err = m.Add(aead.AES256GCMKeyTemplate()); err != nil {
			return nil, fmt.Errorf("make a key: %w", err)
		}
	}
	return ring(m, id)
}

// preparedKey returns the prepared key. Keys are listed oldest first, so this is the last enabled key after the primary one.
func (r *Ring) preparedKey() (id uint32, prepared bool) {
	for _, k := range r.Keys() {
		switch {
		case k.Primary:
			prepared = false
		case k.Enabled:
			id = k.ID
			prepared = true
		}
	}
	return id, prepared
}

// Keys returns the keys, oldest first.
func (r *Ring) Keys() []Key {
	list := make([]Key, 0, r.handle.Len())
	for i := range r.handle.Len() {
		e, err := r.handle.Entry(i)
		if err != nil {
			continue // impossible: i is less than Len
		}
		list = append(list, Key{ID: e.KeyID(), Primary: e.IsPrimary(), Enabled: e.KeyStatus() == keyset.Enabled})
	}
	return list
}

// Primary returns the id of the key that encrypts.
func (r *Ring) Primary() uint32 { return r.handle.KeysetInfo().GetPrimaryKeyId() }

// Has reports whether the ring can decrypt with the key that has the given id.
func (r *Ring) Has(id uint32) bool {
	return slices.ContainsFunc(r.Keys(), func(k Key) bool { return k.ID == id && k.Enabled })
}

// Remove returns a copy of the ring without the key that has the given id, which must not be the primary key.
func (r *Ring) Remove(id uint32) (*Ring, error) {
	if id == r.Primary() {
		return nil, fmt.Errorf("key %d is the one that encrypts: rotate first", id)
	}

	m := keyset.NewManagerFromHandle(r.handle)
	if err := m.Delete(id); err != nil {
		return nil, fmt.Errorf("remove key %d: %w", id, err)
	}
	return ring(m, r.Primary())
}

// Encrypt encrypts with the primary key. To encrypt many values, it is faster to call AEAD once and reuse the result.
func (r *Ring) Encrypt(plaintext, associated []byte) ([]byte, error) {
	a, err := r.AEAD()
	if err != nil {
		return nil, err
	}
	return a.Encrypt(plaintext, associated)
}

// Decrypt decrypts with any key of the ring.
func (r *Ring) Decrypt(ciphertext, associated []byte) ([]byte, error) {
	a, err := r.AEAD()
	if err != nil {
		return nil, err
	}
	return a.Decrypt(ciphertext, associated)
}

// AEAD returns the cipher that uses the keys.
func (r *Ring) AEAD() (fieldcrypt.AEAD, error) {
	a, err := aead.New(r.handle)
	if err != nil {
		return nil, fmt.Errorf("use the keys: %w", err)
	}
	return cipher{a, r}, nil
}

// cipher lets package fieldcrypt ask which keys its AEAD has.
type cipher struct {
	fieldcrypt.AEAD
	ring *Ring
}

// Has reports whether the ring can decrypt with the key that has the given id.
func (c cipher) Has(id uint32) bool { return c.ring.Has(id) }

// Parse decodes a ring. Errors never quote the input, because it may contain keys.
func Parse(text []byte) (*Ring, error) {
	h, err := insecurecleartextkeyset.Read(keyset.NewJSONReader(bytes.NewReader(text)))
	if err != nil {
		return nil, ErrInvalid
	}

	for i := range h.Len() {
		e, err := h.Entry(i)
		if err != nil {
			return nil, ErrInvalid
		}

		p, ok := e.Key().Parameters().(*aesgcm.Parameters)
		if !ok || p.KeySizeInBytes() != keyBytes {
			return nil, ErrInvalid
		}
	}

	if _, err := h.Primary(); err != nil {
		return nil, ErrInvalid
	}
	return &Ring{h}, nil
}

// Read reads a ring from a file. It returns ErrExposed if other users can access the file, unless its mode is 0440.
func Read(path string) (*Ring, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, fmt.Errorf("read keys: %w", err)
	}

	switch {
	case info.Mode().Perm()&0o077 != 0 && info.Mode().Perm() != mountedMode:
		return nil, fmt.Errorf("%s has mode %#o: %w", path, info.Mode().Perm(), ErrExposed)
	case info.Size() > maxKeysetBytes:
		return nil, fmt.Errorf("%s: %w", path, ErrInvalid)
	}

	text, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read keys: %w", err)
	}

	r, err := Parse(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return r, nil
}

// Sync fsyncs a key file and its directory, in case the tool that wrote the file did not. It ignores errors, because the file
// systems for secrets are often read-only or cannot sync.
func Sync(path string) {
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		_, _ = syncPath(path), syncPath(filepath.Dir(path))
	}
}

// Create writes the ring to a new file. It never overwrites a file, because data cannot be decrypted if its keys are
// lost.
func (r *Ring) Create(path string) error {
	text, err := r.text()
	if err != nil {
		return err
	}

	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("write keys: %w", err)
	}

	_, err = f.Write(text)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return fmt.Errorf("write keys: %w", errors.Join(err, os.Remove(path)))
	}
	return syncPath(filepath.Dir(path))
}

// Replace atomically replaces the ring in a file.
func (r *Ring) Replace(path string) error {
	next := path + ".new"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("write keys: %w", err)
	}

	if err := r.Create(next); err != nil {
		return err
	}
	if err := os.Rename(next, path); err != nil {
		return fmt.Errorf("write keys: %w", errors.Join(err, os.Remove(next)))
	}
	return syncPath(filepath.Dir(path))
}

func (r *Ring) text() ([]byte, error) {
	var b bytes.Buffer
	if err := insecurecleartextkeyset.Write(r.handle, keyset.NewJSONWriter(&b)); err != nil {
		return nil, fmt.Errorf("write keys: %w", err)
	}
	b.WriteByte('\n')
	return b.Bytes(), nil
}

func syncPath(path string) error {
	if err := durable.SyncDir(os.Open, path); err != nil {
		return fmt.Errorf("write keys: %w", err)
	}
	return nil
}
