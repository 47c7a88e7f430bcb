// Package fieldcrypt encrypts individual values, such as session data, before they are written to the Raft log, so that logs,
// state, snapshots and backups contain only ciphertext. The first byte of a stored value says whether it is encrypted, so values
// that were stored before keys were configured stay readable. Stored fields in this format are named sealed_*.
package fieldcrypt

import (
	"encoding/binary"
	"errors"
)

// Values of the first byte. They are stored and must not change.
const (
	plain     = 0
	encrypted = 1
)

// ErrUnreadable is returned for data that was tampered with or that none of the keys can decrypt.
var ErrUnreadable = errors.New("encrypted with a key that this node does not have: configure the same keys on all nodes")

// AEAD is authenticated encryption with associated data.
type AEAD interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
}

// Cipher encrypts and decrypts individual values. Without keys, it stores them as plaintext.
type Cipher struct{ aead AEAD }

// New returns a Cipher. aead is nil if no keys are configured.
func New(aead AEAD) *Cipher { return &Cipher{aead} }

// Encrypts reports whether keys are configured.
func (s *Cipher) Encrypts() bool { return s.aead != nil }

// Encrypt returns the stored form of plaintext. associated should identify where the value is stored. Decrypt needs the same
// associated data, so a ciphertext cannot be moved to another location.
func (s *Cipher) Encrypt(plaintext, associated []byte) ([]byte, error) {
	if s.aead == nil {
		return append([]byte{plain}, plaintext...), nil
	}

	c, err := s.aead.Encrypt(plaintext, associated)
	if err != nil {
		return nil, err
	}
	return append([]byte{encrypted}, c...), nil
}

// Decrypt returns the plaintext of a value that Encrypt returned, or ErrUnreadable.
func (s *Cipher) Decrypt(ciphertext, associated []byte) ([]byte, error) {
	switch {
	case len(ciphertext) > 0 && ciphertext[0] == plain:
		return ciphertext[1:], nil
	case len(ciphertext) > 0 && ciphertext[0] == encrypted && s.aead != nil:
		plaintext, err := s.aead.Decrypt(ciphertext[1:], associated)
		if err == nil {
			return plaintext, nil
		}
	}
	return nil, ErrUnreadable
}

// HasKey reports whether the Cipher can decrypt with the key that has the given id.
func (s *Cipher) HasKey(id uint32) bool {
	ring, ok := s.aead.(interface{ Has(id uint32) bool })
	return ok && ring.Has(id)
}

// KeyOf returns the id of the key that encrypted a value. ok is false if the value is not encrypted.
func KeyOf(ciphertext []byte) (id uint32, ok bool) {
	const header = 6 // the format byte, Tink's version byte and the 4-byte key id
	if len(ciphertext) < header || ciphertext[0] != encrypted {
		return 0, false
	}
	return binary.BigEndian.Uint32(ciphertext[2:header]), true
}
