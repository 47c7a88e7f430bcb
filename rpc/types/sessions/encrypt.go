package sessions

import (
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Names of a session's encrypted parts. They are inputs to the encryption and must not change.
const (
	profilePart    = "profile"
	attributesPart = "attributes"
	savedPart      = "saved"
)

// encrypt encrypts a message. The ciphertext can be decrypted only with the same user and part name.
func (s *service) encrypt(m proto.Message, user sessions.UserKey, part string) ([]byte, error) {
	text, err := codec.Marshal(m)
	if err != nil {
		return nil, serve.Invalidf("%s: %v", part, err)
	}
	return s.cipher.Encrypt(text, append(user[:], part...))
}

// decrypt decrypts a message without decoding it. The result may alias the ciphertext.
func (s *service) decrypt(ciphertext []byte, user sessions.UserKey, part string) ([]byte, error) {
	if len(ciphertext) == 0 {
		return nil, nil
	}
	return s.cipher.Decrypt(ciphertext, append(user[:], part...))
}

// decryptInto decrypts and decodes a message.
func (s *service) decryptInto(ciphertext []byte, user sessions.UserKey, part string, m proto.Message) error {
	text, err := s.decrypt(ciphertext, user, part)
	if err != nil {
		return err
	}
	return codec.Unmarshal(text, m)
}

// EachCiphertext calls f with the ciphertext and its encryption context if a stored row holds a live session's profile or a saved
// session.
func EachCiphertext(key, value []byte, f func(ciphertext, place []byte)) {
	if user, ciphertext := sessions.StoredProfile(key, value); ciphertext != nil {
		f(ciphertext, append(user[:], profilePart...))
	}
	if token, ciphertext := sessions.StoredSaved(key, value); ciphertext != nil {
		f(ciphertext, savedContext(&token))
	}
}
