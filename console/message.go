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

// maxMessage is in bytes, before base64. Proxies often allow only 4 KiB for all headers.
const maxMessage = 2200

// messages carries the outcome of an action to the next page, which another node may serve. Any port of the host can set
// the cookie, so it is signed for one viewer: a forged outcome could show any command, and put any action behind Undo.
type messages struct {
	node serve.Node
	// fallback is a random secret. In a cluster without a join secret, each node shows only its own messages.
	fallback string
}

func (m messages) key() []byte {
	var secret string
	if m.node.Topology() != nil { // joining may set the secret
		secret = m.node.JoinSecret()
	}
	key, _ := hkdf.Key(sha256.New, []byte(cmp.Or(secret, m.fallback)), nil, "holdfast console messages", sha256.Size) // the sizes are valid
	return key
}

func messageCookie(r *http.Request) *http.Cookie {
	c := &http.Cookie{Name: "holdfast-done", Path: "/", MaxAge: 30, HttpOnly: true, SameSite: http.SameSiteStrictMode}
	if r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https" {
		c.Name = "__Host-" + c.Name
		c.Secure = true
	}
	return c
}

// signed returns the value of the cookie that has a text for the viewer of r.
func (m messages) signed(r *http.Request, text []byte) string {
	var viewer string // empty on public pages
	if p := access.From(r.Context()); p != nil {
		viewer = p.Name
	}

	mac := hmac.New(sha256.New, m.key())
	mac.Write(fmt.Appendf(nil, "%q%s", viewer, text))
	return base64.RawURLEncoding.EncodeToString(text) + "." + base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// leave stores as much of an outcome as fits into the cookie.
func (m messages) leave(w http.ResponseWriter, r *http.Request, d page.Done) {
	if d.Message == "" {
		return
	}

	first := d.Warnings[:min(len(d.Warnings), 1)]
	for _, part := range []page.Done{d, {Message: d.Message, Undo: d.Undo, Warnings: first}, {Message: fmt.Sprintf("%.300s", d.Message), Warnings: first}} {
		if text, err := json.Marshal(part); err == nil && len(text) <= maxMessage {
			c := messageCookie(r)
			c.Value = m.signed(r, text)
			http.SetCookie(w, c)
			return
		}
	}
}

// take returns what leave has stored, and deletes the cookie.
func (m messages) take(w http.ResponseWriter, r *http.Request) (d page.Done) {
	c := messageCookie(r)
	sent, err := r.Cookie(c.Name)
	if err != nil {
		return d
	}

	c.MaxAge = -1
	http.SetCookie(w, c)
	encoded, _, _ := strings.Cut(sent.Value, ".")
	text, err := base64.RawURLEncoding.DecodeString(encoded)
	if err != nil || !hmac.Equal([]byte(sent.Value), []byte(m.signed(r, text))) || json.Unmarshal(text, &d) != nil {
		return page.Done{}
	}
	return d
}
