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

// A chunk is a sequence of rows, compressed with Zstandard and, in an encrypted backup, encrypted with AES-256-GCM.
const (
	// These sizes, in uncompressed bytes, control where chunks end; see isBoundary.
	minChunk    = 32 << 10
	targetChunk = 256 << 10
	fullChunk   = 2 << 20

	// maxRow limits the combined size of a key and its value.
	maxRow = 32 << 20
	// maxChunk limits the size of a chunk, both before and after compression.
	maxChunk = maxRow + 2*fullChunk

	secretBytes = 32
	// secretAssociatedData is the AEAD associated data with which the key ring encrypts a backup's secret.
	secretAssociatedData = "holdfast backup"
)

// Ring is a set of keys for authenticated encryption. The primary key encrypts, and all keys decrypt.
type Ring interface {
	Encrypt(plaintext, associated []byte) ([]byte, error)
	Decrypt(ciphertext, associated []byte) ([]byte, error)
	Primary() uint32
}

// AppendRow appends a key and a value, each prefixed with its length as a uvarint.
func AppendRow(dst, key, value []byte) []byte {
	dst = append(binary.AppendUvarint(dst, uint64(len(key))), key...)
	return append(binary.AppendUvarint(dst, uint64(len(value))), value...)
}

// EachRow calls f for the rows that AppendRow encoded, until f returns an error. An empty key is reported as
// ErrCorrupt, so f never sees one.
func EachRow(rows []byte, f func(key, value []byte) error) error {
	for d := wire.NewDecoder(rows); len(d.Rest()) > 0; {
		key := d.Bytes(d.Count(1))
		value := d.Bytes(d.Count(1))
		if d.Failed() || len(key) == 0 {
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
	seed    uint64 // seeds the hash that chooses chunk boundaries; derived from secret, or 0
	encoder *zstd.Encoder
	decoder *zstd.Decoder
}

// newCodec returns the codec for a backup. It rejects an unencrypted backup if a ring is given, to prevent a downgrade
// attack in which an encrypted backup is replaced with a forged plaintext one.
func newCodec(e *Encryption, ring Ring) (c *codec, err error) {
	c = new(codec)
	switch {
	case e == nil && ring != nil:
		return nil, fmt.Errorf("%w: it is not encrypted; leave out the keys if you expect that", ErrKey)
	case e != nil && ring == nil:
		return nil, fmt.Errorf("%w: it is encrypted, and needs a key ring with key %d", ErrKey, e.Key)
	case e != nil:
		if c.secret, err = ring.Decrypt(e.Secret, []byte(secretAssociatedData)); err != nil || len(c.secret) != secretBytes {
			return nil, fmt.Errorf("%w: it needs key %d", ErrKey, e.Key)
		}
		c.seed = binary.BigEndian.Uint64(c.derive("boundary", nil))
	}

	// Neither the encoder nor the decoder starts a goroutine, so they need not be closed.
	if c.encoder, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1)); err != nil {
		return nil, err
	}

	c.decoder, err = zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxChunk))
	return c, err
}

// derive returns an HMAC-SHA256 of data under the backup's secret. purpose provides domain separation.
func (c *codec) derive(purpose string, data []byte) []byte {
	h := hmac.New(sha256.New, c.secret)
	h.Write([]byte(purpose + "\x00"))
	h.Write(data)
	return h.Sum(nil)
}

// sign returns the MAC of a manifest, or "" for an unencrypted backup.
func (c *codec) sign(manifest []byte) string {
	if c.secret == nil {
		return ""
	}
	return hex.EncodeToString(c.derive("manifest", manifest))
}

// name returns the content address of a chunk. An encrypted backup uses a keyed hash, so that an attacker cannot use
// the name to confirm a guess about the content.
func (c *codec) name(rows []byte) string {
	if c.secret == nil {
		return sha256Hex(rows)
	}
	return hex.EncodeToString(c.derive("name", rows))
}

// isBoundary reports whether a chunk that has grown to size bytes should end after this row. This is content-defined
// chunking: the decision depends on a hash of the key rather than on the row's position, so inserting or deleting a row
// changes only the neighboring chunks. Beyond minChunk, a boundary occurs every targetChunk bytes on average.
func (c *codec) isBoundary(size int, key, value []byte) bool {
	return size >= fullChunk || (size >= minChunk && xxh3.HashSeed(key, c.seed)%targetChunk < uint64(len(key)+len(value)))
}

// aead returns the cipher for one chunk. Each chunk has its own key, so GCM's limit on random nonces per key is never
// reached.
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
