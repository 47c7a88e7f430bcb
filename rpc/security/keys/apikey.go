package keys

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// An API key consists of prefix followed by secretBytes random bytes in hexadecimal.
const (
	prefix      = access.KeyPrefix
	secretBytes = 32
	keyLength   = len(prefix) + 2*secretBytes
)

// digest is the SHA-256 of a secret. Random secrets of 256 bits need neither salt nor a slow hash.
type digest [sha256.Size]byte

// selector is the prefix of a digest that is used as a map key. Map lookups are not constant-time, so the full digest is compared
// separately.
type selector [16]byte

func (d digest) selector() selector { return selector(d[:]) }

func (d digest) equal(other digest) bool { return subtle.ConstantTimeCompare(d[:], other[:]) == 1 }

// Generate returns a new API key.
func Generate() string {
	var b [secretBytes]byte
	_, _ = rand.Read(b[:]) // never fails
	return prefix + hex.EncodeToString(b[:])
}

var errMalformed = errors.New("an API key is " + prefix + " and 64 hexadecimal digits")

// CheckSecret returns an error if text is not a well-formed API key.
func CheckSecret(text string) error {
	digits, found := strings.CutPrefix(text, prefix)
	if b, err := hex.DecodeString(digits); err != nil || !found || len(b) != secretBytes {
		return errMalformed
	}
	return nil
}

// checkKey authenticates an API key. See service.check for the results.
func (s *service) checkKey(ctx context.Context, text string) (*access.Principal, *refresher, error) {
	if len(text) != keyLength {
		return nil, nil, rejectCredential(errMalformed.Error())
	}

	hash := digest(sha256.Sum256([]byte(text)))
	v, err := s.store.freshSnapshot(ctx)
	if err != nil {
		return nil, nil, err
	}

	found := v.find(hash)
	switch {
	case found == nil && hash.equal(s.adminKeyHash) && !await(ctx, s.adminKeyStored):
		return nil, nil, serve.Errorf(serve.Unavailable, "the admin key is not stored yet: that needs a quorum, and this version on all nodes")
	case found == nil:
		return nil, s.store.revisionCheck, rejectCredential("the API key is unknown or was revoked")
	case !s.store.use(found):
		return nil, nil, rejectCredential("the API key has expired or was replaced")
	}

	return found.principal, nil, nil
}
