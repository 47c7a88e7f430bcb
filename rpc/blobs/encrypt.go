package blobs

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"io"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Objects use envelope encryption. Each object has its own AES-256-GCM data key, which is encrypted with the node's --session-keys and
// stored in the blob's record. Blocks are encrypted separately, with their index as the nonce, so that a range can be read and
// authenticated on its own.
const (
	dataKeySize = 32
	nonceSize   = 12
	tagSize     = 16
)

var errNoKey = serve.Errorf(serve.Unavailable, "the bytes are encrypted with a key that this node lacks: give all nodes the same --session-keys")

// keyAssociatedData returns the associated data that binds an encrypted data key to its blob. Stored keys depend on it, so it must not
// change.
func keyAssociatedData(id []byte) []byte { return append([]byte("blob "), id...) }

// objectCipher encrypts a blob into its object and decrypts it again. The zero value is for unencrypted objects.
type objectCipher struct{ aead cipher.AEAD }

// newObjectCipher generates a data key for a blob. It returns the cipher, and the encrypted key to store in the record.
func newObjectCipher(keys *fieldcrypt.Cipher, id []byte) (_ objectCipher, sealedKey []byte, _ error) {
	key := make([]byte, dataKeySize)
	_, _ = rand.Read(key) // never fails

	sealedKey, err := keys.Encrypt(key, keyAssociatedData(id))
	if err != nil {
		return objectCipher{}, nil, err
	}
	c, err := cipherWith(key)
	return c, sealedKey, err
}

// openObjectCipher returns the cipher for a record's encrypted data key. sealedKey is empty for an unencrypted object.
func openObjectCipher(keys *fieldcrypt.Cipher, id, sealedKey []byte) (objectCipher, error) {
	if len(sealedKey) == 0 {
		return objectCipher{}, nil
	}

	key, err := keys.Decrypt(sealedKey, keyAssociatedData(id))
	if err != nil {
		return objectCipher{}, errNoKey
	}
	return cipherWith(key)
}

func cipherWith(key []byte) (objectCipher, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return objectCipher{}, err
	}
	aead, err := cipher.NewGCM(block)
	return objectCipher{aead}, err
}

func nonceOf(index int64) []byte {
	nonce := make([]byte, nonceSize)
	binary.BigEndian.PutUint64(nonce, uint64(index))
	return nonce
}

// encryptedSize returns how many bytes of an encrypted object hold the first size bytes of its blob.
func encryptedSize(size int64) int64 {
	return size + tagSize*int64(machine.BlockCount(uint32(size)))
}

// body returns a reader for the object to upload: data, encrypted unless c is the zero value.
func (c objectCipher) body(data []byte) *io.SectionReader {
	if c.aead == nil {
		return io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data)))
	}
	return io.NewSectionReader(&encrypter{aead: c.aead, data: data, index: -1}, 0, encryptedSize(int64(len(data))))
}

// read returns size bytes of a blob from start, which is the beginning of a block. The range must end where a block ends.
func (c objectCipher) read(ctx context.Context, d directory, id []byte, start, size int64) ([]byte, error) {
	if c.aead == nil {
		return d.get(ctx, d.key(id), start, size)
	}

	stored, err := d.get(ctx, d.key(id), encryptedSize(start), encryptedSize(size))
	if err != nil {
		return nil, err
	}

	// Decrypt each block in place, and then move it down to close the gaps left by the authentication tags.
	data := stored[:0]
	index := start / machine.BlockSize
	for block := range slices.Chunk(stored, machine.BlockSize+tagSize) {
		plain, err := c.aead.Open(block[:0], nonceOf(index), block, nil)
		if err != nil {
			return nil, errChecksum
		}
		data = append(data, plain...)
		index++
	}
	return data, nil
}

// encrypter encrypts a blob as it is read, so that an upload needs no second copy of it. It is not safe for concurrent use.
type encrypter struct {
	aead cipher.AEAD
	data []byte

	index int64  // index of the cached block, or -1
	block []byte // the most recently encrypted block
}

// ReadAt implements io.ReaderAt for ranges within the object.
func (e *encrypter) ReadAt(p []byte, offset int64) (n int, _ error) {
	const storedBlock = machine.BlockSize + tagSize
	for n < len(p) {
		at := offset + int64(n)
		if index := at / storedBlock; index != e.index {
			start := index * machine.BlockSize
			end := min(start+machine.BlockSize, int64(len(e.data)))
			e.block = e.aead.Seal(e.block[:0], nonceOf(index), e.data[start:end], nil)
			e.index = index
		}
		n += copy(p[n:], e.block[at%storedBlock:])
	}
	return n, nil
}
