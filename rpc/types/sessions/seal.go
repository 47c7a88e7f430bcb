package sessions

import (
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The encrypted parts of a session. These names are used for the encryption and must not change.
const (
	profilePart    = "profile"
	attributesPart = "attributes"
	savedPart      = "saved"
)

// seal encrypts a message. It can only be decrypted for the same user and part.
func (s *service) seal(m proto.Message, user sessions.UserKey, part string) ([]byte, error) {
	text, err := codec.Marshal(m)
	if err != nil {
		return nil, serve.Invalidf("%s: %v", part, err)
	}
	return s.sealer.Encrypt(text, append(user[:], part...))
}

// open decrypts a message but does not decode it. The result may refer to sealed.
func (s *service) open(sealed []byte, user sessions.UserKey, part string) ([]byte, error) {
	if len(sealed) == 0 {
		return nil, nil
	}
	return s.sealer.Decrypt(sealed, append(user[:], part...))
}

// openAs decrypts and decodes a message.
func (s *service) openAs(sealed []byte, user sessions.UserKey, part string, m proto.Message) error {
	text, err := s.open(sealed, user, part)
	if err != nil {
		return err
	}
	return codec.Unmarshal(text, m)
}

// EachSealed calls f if a stored row has the profile of a live session, or a session of a framework.
func EachSealed(key, value []byte, f func(sealed, place []byte)) {
	if user, sealed := sessions.StoredProfile(key, value); sealed != nil {
		f(sealed, append(user[:], profilePart...))
	}
	if token, sealed := sessions.StoredSaved(key, value); sealed != nil {
		f(sealed, savedPlace(&token))
	}
}
