// Package sessiontoken defines the format of session tokens and ids. The SDK and the server use it. A token
// identifies its cluster and the hash slot of its session, so it can be routed without a lookup.
//
// A token is a prefix for its kind, followed by the URL-safe base64 encoding of
//
//	cluster (4 bytes) | user key (16) | number (8) | secret (32) | family (32, refresh tokens only) | CRC-32C (4)
//
// The user key and the number identify the session. The user key's first two bytes are the hash slot. The checksum detects
// tokens that were cut off or mistyped. It does not protect against forgery.
//
// The secret is random, and only its holder can use the session. Its first half is the root, which a token passes on to the
// tokens that it is exchanged for. The root gives no access, but proves that the session issued the token.
package sessiontoken

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

// Kind is the kind of a token.
type Kind uint8

// Kinds of tokens.
const (
	Access  Kind = 1
	Refresh Kind = 2
)

// Prefixes make it easy to find tokens that leaked into logs or repositories.
const (
	prefixAccess  = "hfs_"
	prefixRefresh = "hfr_"
	prefixID      = "ses_"
)

const (
	clusterBytes = 4
	// IDBytes is the size of an ID: the user key and the number.
	IDBytes = 16 + 8
	// SecretBytes is the size of a secret.
	SecretBytes   = 32
	checksumBytes = 4
)

// MaxText is the maximum length of an encoded token or id.
const MaxText = 160

// ID identifies a session. It consists of the user key, which begins with the hash slot, followed by the session's number.
type ID [IDBytes]byte

// Slot returns the hash slot of the session.
func (id ID) Slot() uint16 { return binary.BigEndian.Uint16(id[:]) }

// String returns the id as text, which begins with "ses_".
func (id ID) String() string { return prefixID + base64.RawURLEncoding.EncodeToString(id[:]) }

// Cluster identifies a cluster in its tokens.
type Cluster [clusterBytes]byte

// ClusterOf returns the Cluster for a cluster id.
func ClusterOf(id string) (c Cluster) {
	sum := sha256.Sum256([]byte("holdfast cluster " + clusterid.Parse(id).Origin)) // use the original id, so that tokens survive a recovery
	copy(c[:], sum[:])
	return c
}

// Secret is a secret part of a token.
type Secret [SecretBytes]byte

// Hash returns the SHA-256 of the secret. The cluster only stores this hash.
func (s *Secret) Hash() [sha256.Size]byte { return sha256.Sum256(s[:]) }

// rootBytes is the size of a secret's root. The rest of the secret, 128 bits, protects a token from holders of earlier ones.
const rootBytes = 16

// RootHash returns the SHA-256 of the secret's root.
func (s *Secret) RootHash() [sha256.Size]byte { return sha256.Sum256(s[:rootBytes]) }

// Successor returns the secret of a token that is issued in exchange for s. It has the root of s, and the rest of random.
func (s *Secret) Successor(random Secret) Secret {
	copy(random[:rootBytes], s[:])
	return random
}

// Token is a decoded token.
type Token struct {
	Kind    Kind
	Cluster Cluster
	Session ID
	Secret  Secret
	// Family is a secret that a session's refresh tokens share until it is rotated.
	Family Secret
}

// Errors of Parse.
var (
	// ErrMalformed means that the text is not a token, or only a part of one.
	ErrMalformed = errors.New("not a token, or only a part of one")
	// ErrForeign means that the token belongs to another cluster.
	ErrForeign = errors.New("token of another cluster")
	// ErrKind means that the text is an access token instead of a refresh token, or vice versa.
	ErrKind = errors.New("token of the other kind")
)

// ParseAny decodes a token of either kind.
func ParseAny(text string, cluster Cluster) (Token, error) {
	t, err := Parse(text, Access, cluster)
	if errors.Is(err, ErrKind) {
		return Parse(text, Refresh, cluster)
	}
	return t, err
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// String returns the encoded token.
func (t *Token) String() string {
	b := make([]byte, 0, clusterBytes+IDBytes+2*SecretBytes+checksumBytes)
	b = append(append(append(b, t.Cluster[:]...), t.Session[:]...), t.Secret[:]...)
	prefix := prefixAccess
	if t.Kind == Refresh {
		prefix = prefixRefresh
		b = append(b, t.Family[:]...)
	}

	b = binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli)^uint32(t.Kind))
	return prefix + base64.RawURLEncoding.EncodeToString(b)
}

// Parse decodes a token of the given kind and cluster. A zero cluster accepts tokens of any cluster.
func Parse(text string, kind Kind, cluster Cluster) (Token, error) {
	t := Token{Kind: kind}
	prefix := prefixAccess
	other := prefixRefresh
	size := clusterBytes + IDBytes + SecretBytes + checksumBytes

	if kind == Refresh {
		prefix = prefixRefresh
		other = prefixAccess
		size += SecretBytes
	}

	if len(text) > MaxText {
		return Token{}, ErrMalformed
	}

	rest, ok := strings.CutPrefix(text, prefix)
	if !ok {
		if strings.HasPrefix(text, other) {
			return Token{}, ErrKind
		}
		return Token{}, ErrMalformed
	}

	var buf [MaxText]byte
	b := buf[:size]
	if !decode(b, rest) {
		return Token{}, ErrMalformed
	}

	body, sum := b[:size-checksumBytes], binary.BigEndian.Uint32(b[size-checksumBytes:])
	if crc32.Checksum(body, castagnoli)^uint32(kind) != sum {
		return Token{}, ErrMalformed
	}

	copy(t.Cluster[:], body)
	copy(t.Session[:], body[clusterBytes:])
	copy(t.Secret[:], body[clusterBytes+IDBytes:])
	if kind == Refresh {
		copy(t.Family[:], body[clusterBytes+IDBytes+SecretBytes:])
	}
	if cluster != (Cluster{}) && t.Cluster != cluster {
		return Token{}, ErrForeign
	}

	return t, nil
}

// strict accepts only the canonical encoding of a value, except that it ignores line breaks.
var strict = base64.RawURLEncoding.Strict()

// decode decodes base64 into b. The text must have exactly the right length, which also excludes line breaks. It does
// not allocate memory, because every validation calls it.
func decode(b []byte, text string) bool {
	if len(text) != strict.EncodedLen(len(b)) {
		return false
	}
	var buf [MaxText]byte
	n, err := strict.Decode(b, buf[:copy(buf[:], text)])
	return err == nil && n == len(b)
}

// ParseID decodes the id of a session.
func ParseID(text string) (id ID, err error) {
	rest, ok := strings.CutPrefix(text, prefixID)
	if !ok || len(text) > MaxText {
		return ID{}, ErrMalformed
	}
	if !decode(id[:], rest) {
		return ID{}, ErrMalformed
	}
	return id, nil
}
