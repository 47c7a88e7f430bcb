package backup

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// A chunk is a sequence of rows, compressed with Zstandard and, if there is a secret, encrypted with AES-256-GCM.
const (
	minChunk, usualChunk, fullChunk = 32 << 10, 256 << 10, 2 << 20
	maxRow                          = 32 << 20
	// maxChunk limits a chunk before and after compression.
	maxChunk    = maxRow + 2*fullChunk
	secretBytes = 32
	// secretUse is the associated data of an encrypted secret.
	secretUse = "holdfast backup"
)

// Ring is a set of keys for authenticated encryption. The primary key encrypts, and all keys decrypt.
type Ring interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
	Primary() uint32
}

// AppendRow appends a key and a value, each after its length.
func AppendRow(dst, key, value []byte) []byte {
	dst = append(binary.AppendUvarint(dst, uint64(len(key))), key...)
	return append(binary.AppendUvarint(dst, uint64(len(value))), value...)
}

// EachRow calls f for the rows that AppendRow encoded, until f returns an error. No key is empty.
func EachRow(rows []byte, f func(key, value []byte) error) error {
	for d := wire.NewDecoder(rows); len(d.Rest()) > 0; {
		key := d.Bytes(d.Count(1))
		value := d.Bytes(d.Count(1))
		if d.Bad() || len(key) == 0 {
			return fmt.Errorf("%w: malformed row", ErrCorrupt)
		}

		if err := f(key, value); err != nil {
			return err
		}
	}
	return nil
}

// codec names, compresses and encrypts chunks. It is safe for concurrent use.
type codec struct {
	secret  []byte // nil without encryption
	seed    uint64
	encoder *zstd.Encoder
	decoder *zstd.Decoder
}

// newCodec returns the codec of a backup. A ring never opens a plain backup: otherwise an attacker could replace an
// encrypted backup with one of their own.
func newCodec(e *Encryption, ring Ring) (c *codec, err error) {
	c = new(codec)
	switch {
	case e == nil && ring != nil:
		return nil, fmt.Errorf("%w: it is not encrypted; leave out the keys if you expect that", ErrKey)
	case e != nil && ring == nil:
		return nil, fmt.Errorf("%w: it is encrypted, and needs a key ring with key %d", ErrKey, e.Key)
	case e != nil:
		if c.secret, err = ring.Decrypt(e.Secret, []byte(secretUse)); err != nil || len(c.secret) != secretBytes {
			return nil, fmt.Errorf("%w: it needs key %d", ErrKey, e.Key)
		}
		c.seed = binary.BigEndian.Uint64(c.derive("boundary", nil))
	}

	// Neither starts a goroutine, so they need not be closed.
	if c.encoder, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1)); err != nil {
		return nil, err
	}

	c.decoder, err = zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxChunk))
	return c, err
}

func (c *codec) derive(purpose string, data []byte) []byte {
	h := hmac.New(sha256.New, c.secret)
	h.Write([]byte(purpose + "\x00"))
	h.Write(data)
	return h.Sum(nil)
}

func (c *codec) sign(manifest []byte) string {
	if c.secret == nil {
		return ""
	}
	return hex.EncodeToString(c.derive("manifest", manifest))
}

// name is a keyed hash in an encrypted backup, so that it cannot confirm a guess of the content.
func (c *codec) name(rows []byte) string {
	if c.secret == nil {
		return sum(rows)
	}
	return hex.EncodeToString(c.derive("name", rows))
}

// ends reports whether a chunk of the given size ends with a row. That depends on the row rather than on its position,
// so an inserted or deleted row changes only the chunks around it.
func (c *codec) ends(size int, key, value []byte) bool {
	return size >= fullChunk || (size >= minChunk && xxh3.HashSeed(key, c.seed)%usualChunk < uint64(len(key)+len(value)))
}

// aead returns the cipher of one chunk. Each has its own key, so there is no limit on the number of random nonces.
func (c *codec) aead(name string) (cipher.AEAD, error) {
	block, err := aes.NewCipher(c.derive("chunk", []byte(name)))
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func (c *codec) encode(name string, rows []byte) ([]byte, error) {
	stored := c.encoder.EncodeAll(rows, nil)
	if c.secret == nil {
		return stored, nil
	}

	a, err := c.aead(name)
	if err != nil {
		return nil, err
	}
	return a.Seal(nil, nil, stored, nil), nil
}

func (c *codec) decode(name string, stored []byte) ([]byte, error) {
	if c.secret != nil {
		a, err := c.aead(name)
		if err != nil {
			return nil, err
		}
		if stored, err = a.Open(nil, nil, stored, nil); err != nil {
			return nil, fmt.Errorf("%w: chunk %s cannot be decrypted", ErrCorrupt, name)
		}
	}

	rows, err := c.decoder.DecodeAll(stored, nil)
	if err != nil || c.name(rows) != name {
		return nil, fmt.Errorf("%w: chunk %s does not match its checksum", ErrCorrupt, name)
	}
	return rows, nil
}
