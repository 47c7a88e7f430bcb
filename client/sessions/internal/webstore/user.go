package webstore

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// link connects a saved session (the framework's data) to its user session; see the package comment.
type link struct {
	session string // id of the user's session
	// token is the access token of the user's session, encrypted with a key that is derived from the framework's token.
	// The cluster stores only a hash of the framework's token, so the access token cannot be read from a disk.
	token []byte
}

// pack returns the link, followed by the encrypted data of the framework.
func (l *link) pack(ciphertext []byte) []byte {
	b := append([]byte{byte(len(l.session))}, l.session...)
	b = append(append(b, byte(len(l.token))), l.token...)
	return append(b, ciphertext...)
}

// decodeLink splits the result of pack. It returns nil for anything else.
func decodeLink(b []byte) (l *link, ciphertext []byte) {
	session, b, ok := cutField(b)
	token, b, complete := cutField(b)
	if !ok || !complete {
		return nil, nil
	}
	return &link{string(session), token}, b
}

// cutField splits off the first field of b, which has a one-byte length prefix.
func cutField(b []byte) (value, rest []byte, ok bool) {
	if len(b) == 0 || len(b) <= int(b[0]) {
		return nil, nil, false
	}
	n := 1 + int(b[0])
	return b[1:n], b[n:], true
}

// user holds the identity and the data key from a valid user session.
type user struct {
	id   string // user id
	link *link
	key  key // encrypts the framework's data
}

// keyAttribute is the attribute of a user's session that contains the encryption key for the framework's data.
const keyAttribute = "framework_key"

// userOf extracts the user id and the data key from a user session.
func userOf(s *sessions.Session, l *link) (*user, error) {
	text, _ := s.Attributes[keyAttribute].(string)
	k, err := base64.RawStdEncoding.DecodeString(text)
	if err != nil || len(k) != len(key{}) {
		return nil, fmt.Errorf("%w: the attribute %s of session %s is missing or was changed", client.ErrInvalid, keyAttribute, s.ID)
	}
	return &user{s.UserID, l, key(k)}, nil
}

// UserID converts a value from the framework's session data to a user id. It returns "" for nil.
func UserID(value any) string {
	switch v := value.(type) {
	case nil:
		return ""
	case float64: // an integer that was stored as JSON; fmt.Sprint returns 1e+06 for a million
		return strconv.FormatFloat(v, 'f', -1, 64)
	}
	return fmt.Sprint(value)
}

// MaxTimeout is the longest timeout of a session.
const MaxTimeout = 400 * 24 * time.Hour

// Timeout returns the timeout to use for a user session whose saved data expires after d. The result is slightly longer than d,
// because a session may reach its idle timeout up to a minute early, and the clocks of the application and the cluster may differ.
func Timeout(d time.Duration) time.Duration {
	return min(max(d, 0)+2*time.Minute, MaxTimeout)
}

// create creates a session of a user.
func (s *Store) create(ctx context.Context, token string, login Login) (*user, error) {
	var k key
	_, _ = rand.Read(k[:]) // never fails: crypto/rand stops the process instead
	login.Options.Attributes = map[string]any{keyAttribute: base64.RawStdEncoding.EncodeToString(k[:])}

	// The store does not know the address and device of a request.
	login.Options.IPBinding = sessions.BindOff
	login.Options.DeviceBinding = false

	tokens, err := s.Users.Create(ctx, login.UserID, &login.Options)
	if err != nil {
		return nil, err
	}
	return &user{login.UserID, &link{tokens.SessionID, s.tokenKey(token).encrypt([]byte(tokens.Token))}, k}, nil
}

// validate returns the user of a session, or nil if the session has ended. It counts as a use of the session.
func (s *Store) validate(ctx context.Context, token string, l *link) (*user, error) {
	access, err := s.tokenKey(token).decrypt(l.token)
	if err != nil {
		return nil, err
	}

	v, err := s.Users.Validate(ctx, string(access), &sessions.ValidateOptions{MaxStale: s.MaxStale})
	if err != nil || !v.Valid {
		return nil, err
	}
	return userOf(v.Session, l)
}

// logout ends the session of a user.
func (s *Store) logout(ctx context.Context, token string, l *link) error {
	access, err := s.tokenKey(token).decrypt(l.token)
	if err != nil {
		return err
	}

	if _, err = s.Users.Logout(ctx, string(access), nil); errors.Is(err, client.ErrToken) {
		return nil // the session ended so long ago that the cluster no longer knows it
	}
	return err
}

// key is a key for AES-256-GCM.
type key [32]byte

// tokenKey returns the key that encrypts the access token in a link.
func (s *Store) tokenKey(token string) *key {
	k, err := hkdf.Key(sha256.New, []byte(s.Space.Token(token)), nil, "holdfast access token", len(key{}))
	if err != nil {
		panic(err) // only for impossible lengths
	}
	return (*key)(k)
}

func (k *key) aead() cipher.AEAD {
	block, err := aes.NewCipher(k[:])
	if err != nil {
		panic(err) // only for impossible lengths
	}

	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err) // only for other block sizes
	}
	return aead
}

func (k *key) encrypt(text []byte) []byte { return k.aead().Seal(nil, nil, text, nil) }

func (k *key) decrypt(ciphertext []byte) ([]byte, error) {
	text, err := k.aead().Open(nil, nil, ciphertext, nil)
	if err != nil {
		return nil, fmt.Errorf("%w: decrypt a saved session: %w", client.ErrInvalid, err)
	}
	return text, nil
}
