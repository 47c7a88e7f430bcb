package crypt

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
)

// A label identifies a derived key. It is the number of a data key (4 bytes, big-endian) and a random salt.
const (
	saltBytes  = 24
	labelBytes = 4 + saltBytes
)

// The purposes of derived keys. They are part of the stored format.
const (
	forFile  = "holdfast file"
	forValue = "holdfast value"
)

const keyCheckBytes = 16

// newLabel returns a fresh label: the number of the newest data key and a random salt.
func (k *Keys) newLabel() []byte {
	newest := len(k.current.Load().keys)/keyBytes - 1
	return append(binary.BigEndian.AppendUint32(nil, uint32(newest)), random(saltBytes)...)
}

// derive derives a key with HKDF-Expand (RFC 5869) and returns its AES-256 cipher. It also returns a key check value,
// which may be stored in plaintext to detect later that the label or the data key is wrong.
func (k *Keys) derive(purpose string, label []byte) (block cipher.Block, check []byte, err error) {
	keys := k.current.Load().keys
	number := binary.BigEndian.Uint32(label)
	if number >= uint32(len(keys)/keyBytes) {
		return nil, nil, fmt.Errorf("%w: data key %d is not in %s", ErrCorrupt, number, KeysFile)
	}

	b, err := hkdf.Expand(sha256.New, keys[number*keyBytes:][:keyBytes], purpose+string(label), keyBytes+keyCheckBytes)
	if err != nil {
		return nil, nil, err
	}

	block, err = aes.NewCipher(b[:keyBytes])
	return block, b[keyBytes:], err
}

func (k *Keys) valueCipher(label []byte) (cipher.AEAD, error) {
	block, _, err := k.derive(forValue, label)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// Encrypt encrypts a single value with AES-256-GCM, and returns the label followed by the ciphertext. It is meant for
// files that are modified in place and therefore cannot use FS. Decrypt must be given the same associated data.
func (k *Keys) Encrypt(value, associated []byte) ([]byte, error) {
	label := k.newLabel()
	gcm, err := k.valueCipher(label)
	if err != nil {
		return nil, err
	}
	return gcm.Seal(label, nil, value, associated), nil
}

// Decrypt reverses Encrypt. If authentication fails, the error wraps ErrCorrupt.
func (k *Keys) Decrypt(encrypted, associated []byte) ([]byte, error) {
	if len(encrypted) < labelBytes {
		return nil, fmt.Errorf("%w: encrypted value of %d bytes", ErrCorrupt, len(encrypted))
	}

	gcm, err := k.valueCipher(encrypted[:labelBytes])
	if err != nil {
		return nil, err
	}

	value, err := gcm.Open(nil, nil, encrypted[labelBytes:], associated)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return value, nil
}
