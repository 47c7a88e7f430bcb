// Package fieldcrypt encrypts session data before it is written to the log, so that logs, states, snapshots and backups only
// contain ciphertext. The first byte of sealed data says whether it is encrypted. So data that was stored before keys
// were configured stays readable.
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

// ErrUnreadable is returned for data that was changed or that none of the keys can decrypt.
var ErrUnreadable = errors.New("encrypted with a key that this node does not have: configure the same keys on all nodes")

// AEAD is authenticated encryption with associated data.
type AEAD interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
}

// Cipher encrypts and decrypts session data. Without keys, it does not encrypt.
type Cipher struct{ aead AEAD }

// New returns a Sealer. aead is nil if there are no keys.
func New(aead AEAD) *Cipher { return &Cipher{aead} }

// Encrypts reports whether there are keys.
func (s *Cipher) Encrypts() bool { return s.aead != nil }

// Encrypt encrypts a text. place says where the text is stored, and Open needs the same place. So encrypted data cannot be
// moved to another place.
func (s *Cipher) Encrypt(text, place []byte) ([]byte, error) {
	if s.aead == nil {
		return append([]byte{plain}, text...), nil
	}

	c, err := s.aead.Encrypt(text, place)
	if err != nil {
		return nil, err
	}
	return append([]byte{encrypted}, c...), nil
}

// Decrypt decrypts data that was returned by Seal.
func (s *Cipher) Decrypt(sealed, place []byte) ([]byte, error) {
	switch {
	case len(sealed) > 0 && sealed[0] == plain:
		return sealed[1:], nil
	case len(sealed) > 0 && sealed[0] == encrypted && s.aead != nil:
		text, err := s.aead.Decrypt(sealed[1:], place)
		if err == nil {
			return text, nil
		}
	}
	return nil, ErrUnreadable
}

// HasKey reports whether the Sealer can decrypt with a key of the ring.
func (s *Cipher) HasKey(id uint32) bool {
	ring, ok := s.aead.(interface{ Has(id uint32) bool })
	return ok && ring.Has(id)
}

// KeyOf returns the id of the key that has encrypted sealed data. ok is false if the data is not encrypted.
func KeyOf(sealed []byte) (id uint32, ok bool) {
	const header = 6 // our byte, the ring's format, and the key's id
	if len(sealed) < header || sealed[0] != encrypted {
		return 0, false
	}
	return binary.BigEndian.Uint32(sealed[2:header]), true
}
