package serve

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

// maxStoredResponse is the maximum encoded size of a stored response, in bytes. It covers a response that repeats its request, and
// fits in fsm.MaxFrameBytes together with the warnings.
const maxStoredResponse = sizes.MaxRequest

// storedResponse is the result of a request in its idempotency record. It is stored encrypted, as a line of JSON followed
// by Body, so the names of its exported fields must not change.
type storedResponse struct {
	Body     []byte   `json:"-"` // the encoded response
	Warnings []string `json:",omitempty"`
	Grants   uint64   // keyRecord.grants of the attempt that stored it

	// The error, if Kind is not the zero value.
	Kind    Kind   `json:",omitzero"`
	Message string `json:",omitempty"`
	Holder  string `json:",omitempty"`

	// own is the response if this attempt has produced it. Unlike Body, it can have any size.
	own proto.Message
}

// lostResponse stands in for a response that a retry cannot get. The argument completes the message.
func lostResponse(reason string) *storedResponse {
	return &storedResponse{Kind: Conflict, Message: "the request with this idempotency key was executed, but its response " + reason}
}

// deliver returns the result of the request, and adds its warnings to ctx.
func (s *storedResponse) deliver(ctx context.Context, newResponse func() proto.Message) (proto.Message, error) {
	switch {
	case s.own != nil:
		return s.own, nil
	case s.Kind != Kind{}:
		return nil, &kindError{kind: s.Kind, message: s.Message, holder: s.Holder}
	}

	for _, warning := range s.Warnings {
		Warnf(ctx, "%s", warning)
	}

	resp := newResponse()
	return resp, codec.Unmarshal(s.Body, resp)
}

// store writes a definite result to a slot of the record, and returns what the slot then holds. That is nil if a retry has
// claimed the slot. The error is fsm.Fenced if another attempt has taken over, and otherwise wraps fsm.ErrOutcomeUnknown: without the stored
// response, a delayed attempt could still take effect.
func (r *keyRecord) store(ctx context.Context, slot uint64, resp proto.Message, rejection error) (*storedResponse, error) {
	encrypted, err := r.encode(ctx, resp, rejection)
	if err != nil {
		return nil, fmt.Errorf("%w: encode the response: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	// A client that has disconnected is the most likely one to retry.
	out, err := r.proposeAtHome(context.WithoutCancel(ctx), r.slotFrame(slot, fsm.Echo(encrypted)), false)
	if out.Code == fsm.Fenced {
		return nil, out.Err()
	}

	var stored *storedResponse
	if err == nil {
		stored, err = r.decode(out)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: store the response: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	// The slot can hold the response of another attempt instead, which then counts.
	if rejection == nil && bytes.Equal(out.Results[0].Body, encrypted) {
		stored.own = resp
	}
	return stored, nil
}

// storeIfPossible stores a definite result that the handler has built from deduplicated commands. The stored response only
// keeps a retry from seeing later changes, such as a new policy. Without it, the retry replays the commands, so errors are ignored.
func (r *keyRecord) storeIfPossible(ctx context.Context, mode replayMode, resp proto.Message, rejection error) {
	isTooLarge := rejection == nil && codec.Size(resp) > maxStoredResponse
	if mode == replayResponseOrCommands && !isTooLarge {
		_, _ = r.store(ctx, slotLaterResponse, resp, rejection)
	}
}

// lookUp returns the response in a slot of the record, or nil if there is none.
func (r *keyRecord) lookUp(ctx context.Context, slot uint64) (*storedResponse, error) {
	out, err := r.proposeAtHome(ctx, r.slotFrame(slot, fsm.Noop()), true)
	if err != nil {
		return nil, err
	}
	if out.Code == fsm.Expired {
		return nil, nil
	}
	return r.decode(out)
}

// encode returns the stored form of a result.
func (r *keyRecord) encode(ctx context.Context, resp proto.Message, rejection error) (_ []byte, err error) {
	s := &storedResponse{Warnings: Warnings(ctx)}
	switch {
	case rejection != nil:
		s = &storedResponse{Kind: KindOf(rejection), Message: fmt.Sprintf("%.4000s", rejection), Holder: HolderOf(rejection)}
	case codec.Size(resp) > maxStoredResponse:
		s = lostResponse("was too large to keep")
	default:
		if s.Body, err = codec.Marshal(resp); err != nil {
			return nil, err
		}
	}

	s.Grants = r.grants
	head, err := json.Marshal(s)
	if err != nil {
		return nil, err
	}

	plaintext := slices.Concat(head, []byte("\n"), s.Body)
	return r.table.cipher.Encrypt(r.aead().Seal(nil, nil, plaintext, nil), nil)
}

// decode returns the response that a slot holds according to out, or nil if a retry has claimed the slot.
func (r *keyRecord) decode(out fsm.FrameOutcome) (*storedResponse, error) {
	value, err := SingleResult(out)
	if err != nil {
		return nil, err
	}
	if len(value) == 0 {
		return nil, nil
	}

	if value, err = r.table.cipher.Decrypt(value, nil); err != nil {
		return lostResponse("is " + err.Error()), nil //nolint:nilerr // the request was still executed
	}
	if value, err = r.aead().Open(nil, nil, value, nil); err != nil {
		return nil, fmt.Errorf("decrypt a stored response: %w", err)
	}

	head, body, _ := bytes.Cut(value, []byte("\n"))
	s := &storedResponse{Body: body}
	if err := json.Unmarshal(head, s); err != nil {
		return nil, fmt.Errorf("decode a stored response: %w", err)
	}

	// A replay skips the checks that a handler makes itself, and a new API key can have the name of a revoked one.
	if s.Grants != r.grants {
		return lostResponse("belongs to a credential with other grants"), nil
	}
	return s, nil
}

// aead returns the cipher for the record's responses, which can contain personal data and secrets. Its key is derived from the
// idempotency key, which is never stored. A user's idempotency key can be easy to guess, so Env.Cipher is applied as well.
func (r *keyRecord) aead() cipher.AEAD {
	key := sha256.Sum256([]byte("response\x00" + r.key))
	block, _ := aes.NewCipher(key[:])              // fails only for other key sizes
	aead, _ := cipher.NewGCMWithRandomNonce(block) // fails only for other ciphers
	return aead
}
