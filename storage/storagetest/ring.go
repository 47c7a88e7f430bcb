package storagetest

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"slices"
)

// Ring is a crypt.Ring whose keys are computed from their ids. The first one is the primary key.
type Ring []uint32

// Primary implements crypt.Ring.
func (r Ring) Primary() uint32 { return r[0] }

// Has implements crypt.Ring.
func (r Ring) Has(id uint32) bool { return slices.Contains(r, id) }

// Encrypt implements crypt.Ring.
func (r Ring) Encrypt(plaintext, associated []byte) ([]byte, error) {
	return ringKey(r[0]).Seal(nil, nil, plaintext, associated), nil
}

// Decrypt implements crypt.Ring.
func (r Ring) Decrypt(ciphertext, associated []byte) ([]byte, error) {
	for _, id := range r {
		if text, err := ringKey(id).Open(nil, nil, ciphertext, associated); err == nil {
			return text, nil
		}
	}
	return nil, errors.New("no key decrypts the text")
}

func ringKey(id uint32) cipher.AEAD {
	block, _ := aes.NewCipher(binary.BigEndian.AppendUint32(make([]byte, 28), id)) // fails only for other sizes
	gcm, _ := cipher.NewGCMWithRandomNonce(block)                                  // fails only for other ciphers
	return gcm
}
