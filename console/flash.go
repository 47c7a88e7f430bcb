package console

import (
	"cmp"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxMessageBytes is the maximum size of a flash message in bytes, before base64 encoding. Proxies often allow only 4 KiB for all
// headers.
const maxMessageBytes = 2200

// flashMessages implements flash messages: a cookie carries the outcome of an action to the next page, even if another node serves
// that page. A server on any port of the same host can set the cookie, so it is signed and bound to one viewer. Otherwise a forged outcome
// could display any command and put any action behind the Undo button.
type flashMessages struct {
	node serve.Node
	// fallbackSecret is a random secret that is used if the cluster has no join secret. Each node then accepts only its own messages.
	fallbackSecret string
}

// signingKey derives the HMAC key from the join secret, so that all nodes accept each other's messages.
func (m flashMessages) signingKey() []byte {
	var secret string
	if m.node.Topology() != nil { // a node that has not joined yet might not have the secret
		secret = m.node.JoinSecret()
	}
	key, _ := hkdf.Key(sha256.New, []byte(cmp.Or(secret, m.fallbackSecret)), nil, "holdfast console messages", sha256.Size) // cannot fail with this key length
	return key
}

// messageCookie returns the flash cookie without a value.
func messageCookie(r *http.Request) *http.Cookie {
	c := &http.Cookie{Name: "holdfast-done", Path: "/", MaxAge: 30, HttpOnly: true, SameSite: http.SameSiteStrictMode}
	if r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https" {
		c.Name = "__Host-" + c.Name
		c.Secure = true
	}
	return c
}

// sign returns the cookie value for text, signed for the viewer of r.
func (m flashMessages) sign(r *http.Request, text []byte) string {
	var viewer string // empty on public pages
	if p := access.From(r.Context()); p != nil {
		viewer = p.Name
	}

	mac := hmac.New(sha256.New, m.signingKey())
	mac.Write(fmt.Appendf(nil, "%q%s", viewer, text))
	return base64.RawURLEncoding.EncodeToString(text) + "." + base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// store sets the flash cookie. If the outcome is too large, it first drops the command and all but one warning, and then also
// drops the undo form and truncates the message.
func (m flashMessages) store(w http.ResponseWriter, r *http.Request, d page.Done) {
	if d.Message == "" {
		return
	}

	firstWarning := d.Warnings[:min(len(d.Warnings), 1)]
	for _, candidate := range []page.Done{d, {Message: d.Message, Undo: d.Undo, Warnings: firstWarning}, {Message: fmt.Sprintf("%.300s", d.Message), Warnings: firstWarning}} {
		if text, err := json.Marshal(candidate); err == nil && len(text) <= maxMessageBytes {
			c := messageCookie(r)
			c.Value = m.sign(r, text)
			http.SetCookie(w, c)
			return
		}
	}
}

// take returns the outcome stored in the cookie, and deletes the cookie. It returns the zero value if the signature is invalid.
func (m flashMessages) take(w http.ResponseWriter, r *http.Request) (d page.Done) {
	c := messageCookie(r)
	sent, err := r.Cookie(c.Name)
	if err != nil {
		return d
	}

	c.MaxAge = -1
	http.SetCookie(w, c)
	encoded, _, _ := strings.Cut(sent.Value, ".")
	text, err := base64.RawURLEncoding.DecodeString(encoded)
	if err != nil || !hmac.Equal([]byte(sent.Value), []byte(m.sign(r, text))) || json.Unmarshal(text, &d) != nil {
		return page.Done{}
	}
	return d
}
