package sessions

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// UserKey identifies a user. It consists of the hash slot of the user's id and the first 112 bits of the id's SHA-256.
// The shard never sees the id itself.
type UserKey [16]byte

// NewUserKey returns the key of a user. slot is the hash slot of the user's id.
func NewUserKey(slot uint16, user string) UserKey {
	var k UserKey
	sum := sha256.Sum256([]byte(user))
	binary.BigEndian.PutUint16(k[:], slot)
	copy(k[2:], sum[:])
	return k
}

// Slot returns the hash slot in which the user's sessions are stored.
func (k UserKey) Slot() uint16 { return binary.BigEndian.Uint16(k[:]) }

// Key identifies a session. Number is unique within a shard, and newer sessions have higher numbers.
type Key struct {
	User   UserKey
	Number uint64
}

// KeyBytes is the size of a Key's encoding.
const KeyBytes = 24

// Append appends the encoding, which sorts by user and number.
func (k Key) Append(dst []byte) []byte {
	return binary.BigEndian.AppendUint64(append(dst, k.User[:]...), k.Number)
}

// DecodeKey decodes what Append encoded. b must have KeyBytes bytes.
func DecodeKey(b []byte) (k Key) {
	copy(k.User[:], b)
	k.Number = binary.BigEndian.Uint64(b[len(k.User):])
	return k
}

// Hash is the SHA-256 of a token's secret.
type Hash [sha256.Size]byte

// Prefixes of stored keys. The comments say what follows the prefix and what is stored.
const (
	prefixSession    = 's' // Key: a session
	prefixUser       = 'u' // UserKey: the user's record
	prefixAttributes = 'a' // Key: version and encrypted attributes
	prefixEnded      = 'e' // Key: an ended session
	prefixSaved      = 'x' // Hash: a saved session
	prefixOutboxes   = 'o' // no suffix: the outboxes of all back-channel logout receivers
	prefixClosed     = 'd' // receiver: the outbox of a deleted receiver, until it is empty
	prefixNotice     = 'n' // receiver, queue, position: a back-channel logout notice
	keyCounts        = "c"
)

// storageKey returns the key of the session's row with key prefix p.
func (k Key) storageKey(p byte) []byte { return k.Append(append(make([]byte, 0, 1+KeyBytes), p)) }

func (k UserKey) storageKey(prefix byte) []byte {
	return append(append(make([]byte, 0, 1+KeyBytes), prefix), k[:]...)
}

func decodeKey(d *wire.Decoder) (k Key) {
	if b := d.Bytes(KeyBytes); b != nil {
		k = DecodeKey(b)
	}
	return k
}

func decodeUser(d *wire.Decoder) (k UserKey) {
	copy(k[:], d.Bytes(len(k)))
	return k
}

func decodeHash(d *wire.Decoder) (h Hash) {
	copy(h[:], d.Bytes(len(h)))
	return h
}

// decodeCiphertext decodes a length-prefixed ciphertext of at most limit bytes. The result aliases the input.
func decodeCiphertext(d *wire.Decoder, limit int) []byte { return d.Bytes(d.CountUpTo(limit, 1)) }

func appendCiphertext(dst, b []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}
