package queues

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// A lease token is the task's id, the fencing token and the lease's secret, in base64.
const (
	secretBytes = 16
	tokenBytes  = 8 + 4 + secretBytes
)

// NewLeaseSecret returns a new secret for a lease.
func NewLeaseSecret() []byte {
	secret := make([]byte, secretBytes)
	_, _ = rand.Read(secret) // never fails
	return secret
}

func tokenOf(g *state.Grant, secret []byte) string {
	b := binary.BigEndian.AppendUint64(make([]byte, 0, tokenBytes), g.Id)
	b = binary.BigEndian.AppendUint32(b, g.Fence)
	return base64.RawURLEncoding.EncodeToString(append(b, secret...))
}

func (c *checker) token(w serve.RequestIdentity, taskID, queue, text string) *state.Token {
	t := &state.Token{Id: c.id("task_id", taskID), Queue: c.name("queue", queue), Within: within(w.Principal, serve.Consume)}
	switch parsed := ParseToken(text); {
	case text == "":
		c.Failf("lease_token is required")
	case parsed == nil || parsed.Id != t.Id:
		c.Add(classify(queues.LeaseLost(t.Id)))
	default:
		t.Fence = parsed.Fence
		t.Secret = parsed.Secret
	}
	return t
}

// ParseToken decodes a lease token. It returns nil if text is malformed.
func ParseToken(text string) *state.Token {
	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	if err != nil || len(b) != tokenBytes {
		return nil
	}
	return &state.Token{Id: binary.BigEndian.Uint64(b), Fence: binary.BigEndian.Uint32(b[8:]), Secret: b[12:]}
}
