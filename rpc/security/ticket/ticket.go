// Package ticket signs and verifies tickets: signed tokens that allow one action on one named resource, like presigned URLs. Browsers and
// email links use tickets instead of API keys. A ticket is not encrypted, and can only be revoked by revoking its signing key.
package ticket

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Prefix begins every ticket.
const Prefix = "hft_"

const signatureSize = 16

// readOnlySuffix extends the signed action of a read-only ticket. The flag is not part of the token, so a node that does not know it
// rejects the ticket instead of ignoring the restriction.
const readOnlySuffix = ":read-only"

// Ticket holds the signed claims of a ticket.
type Ticket struct {
	Area access.Area
	// Action says what the holder may do. Each data type defines its own actions.
	Action string
	// Name is the resource that the ticket is for, named as in the area's grants.
	Name string
	// Details are further arguments of the action.
	Details []string
	// Expires is rounded down to a second.
	Expires time.Time
	// ReadOnly limits the holder to the operations of the role access.Read.
	ReadOnly bool
}

// Grants returns the grants of the ticket's holder.
func (t Ticket) Grants() []access.Grant {
	role := access.Write
	if t.ReadOnly {
		role = access.Read
	}
	return []access.Grant{{Role: role, Area: t.Area, Pattern: t.Name}}
}

// The errors of Verify.
var (
	ErrInvalid = errors.New("the ticket is not valid for this request")
	ErrExpired = errors.New("the ticket has expired")
)

// Sign returns t as a signed, URL-safe token.
func Sign(key []byte, t Ticket) string {
	body := binary.AppendVarint(nil, t.Expires.Unix())
	body = binary.AppendUvarint(body, uint64(1+len(t.Details)))
	for _, text := range append([]string{t.Name}, t.Details...) {
		body = append(binary.AppendUvarint(body, uint64(len(text))), text...)
	}

	if t.ReadOnly {
		t.Action += readOnlySuffix
	}
	return Prefix + base64.RawURLEncoding.EncodeToString(append(signature(key, t.Area, t.Action, body), body...))
}

// signature computes a ticket's MAC. It also covers the area and action, which the token itself does not contain.
func signature(key []byte, area access.Area, action string, body []byte) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(string(area) + "\x00" + action + "\x00"))
	mac.Write(body)
	return mac.Sum(nil)[:signatureSize]
}

// Verify decodes a token. It returns ErrInvalid unless key signed the token for this area and action, and ErrExpired if it has
// expired by now.
func Verify(key []byte, area access.Area, action, text string, now time.Time) (Ticket, error) {
	encoded, isTicket := strings.CutPrefix(text, Prefix)
	raw, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	if !isTicket || err != nil || len(raw) < signatureSize || len(key) == 0 || strings.ContainsAny(encoded, "\r\n") { // the decoder skips line breaks
		return Ticket{}, ErrInvalid
	}

	body := raw[signatureSize:]
	readOnly := hmac.Equal(raw[:signatureSize], signature(key, area, action+readOnlySuffix, body))
	if !readOnly && !hmac.Equal(raw[:signatureSize], signature(key, area, action, body)) {
		return Ticket{}, ErrInvalid
	}

	d := wire.NewDecoder(body)
	expires := time.Unix(d.Varint(), 0)

	texts := make([]string, d.Count(1))
	for i := range texts {
		texts[i] = string(d.Bytes(d.Count(1)))
	}

	if d.Finish("ticket") != nil || len(texts) == 0 {
		return Ticket{}, ErrInvalid
	}
	if !now.Before(expires) {
		return Ticket{}, ErrExpired
	}
	return Ticket{Area: area, Action: action, Name: texts[0], Details: texts[1:], Expires: expires, ReadOnly: readOnly}, nil
}
