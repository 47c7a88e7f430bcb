// Package tickets signs and verifies the tokens for browser access to inboxes and for the links in messages. A ticket is a
// signed token with an expiry, like a presigned URL.
package tickets

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"strconv"
	"strings"
	"time"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Area is the name under which access grants refer to notifications, as in "write:notifications".
const Area = "notifications"

// The URL paths of the signed links that are put into messages or given to providers.
const (
	UnsubscribePath = "/api/v1/notifications/unsubscribe"
	ClickPath       = "/api/v1/notifications/click"
	CallbackPath    = "/api/v1/notifications/callback"
)

const inboxAction = "inbox"

const (
	inboxTicketTTL = time.Hour
	// linkTTL is how long a signed link is valid. It is long because people click links in old e-mails.
	linkTTL = 10 * 365 * 24 * time.Hour
)

// Settings stores the signing keys. They are created with the first template, so their presence also indicates that
// notifications are in use.
var Settings = func() ticket.Kind {
	kind := ticket.Settings("key of notification tickets")
	kind.CallsExternal = func(*keyspb.StoredSigningKeys) bool { return true }
	return kind
}()

// Signer signs and verifies tickets. It is safe for concurrent use.
type Signer struct {
	*ticket.Keeper
	publicURL string
}

// Open returns a Signer that watches the signing keys.
func Open(env serve.Env) (*Signer, error) {
	keeper, err := ticket.NewKeeper(env, Settings)
	return &Signer{keeper, env.Web.PublicURL}, err
}

func (s *Signer) link(path, user string, details ...string) string {
	t := ticket.Ticket{Area: Area, Action: path, Name: user, Details: details, Expires: s.Now().Add(linkTTL)}
	return s.publicURL + path + "?ticket=" + s.Sign(t)
}

// verifyLink verifies and returns the ticket in the URL of r. details is the required length of the ticket's Details.
func (s *Signer) verifyLink(r *http.Request, path string, details int) (ticket.Ticket, error) {
	if err := s.AwaitKey(r.Context()); err != nil {
		return ticket.Ticket{}, err
	}

	t, err := s.Verify(Area, path, r.URL.Query().Get("ticket"))
	if err != nil || len(t.Details) != details {
		return t, serve.Errorf(serve.PermissionDenied, "the link is incomplete, was changed, or is too old")
	}
	return t, nil
}

// ForInbox returns a ticket that lets a user's browser read the inbox and the preferences and, unless readOnly is set, change them and
// record events.
func (s *Signer) ForInbox(ctx context.Context, user string, readOnly bool) (text string, expires time.Time, err error) {
	expires = s.Now().Add(inboxTicketTTL).Truncate(time.Second)
	text, err = s.Issue(ctx, ticket.Ticket{Area: Area, Action: inboxAction, Name: user, Expires: expires, ReadOnly: readOnly})
	return text, expires, err
}

// Redeem implements serve.Service.Redeem.
func (s *Signer) Redeem(ctx context.Context, text string) (*access.Principal, error) {
	if err := s.AwaitKey(ctx); err != nil {
		return nil, err
	}

	t, err := s.Verify(Area, inboxAction, text)
	if err != nil {
		return nil, serve.Errorf(serve.Unauthenticated, "%v: get a new one from the service that has issued it", err)
	}

	// Each user is a separate principal with its own fair share. The principal's name appears in the audit log, so it contains an HMAC of
	// the user id instead of the id itself.
	mac := hmac.New(sha256.New, s.Secret())
	mac.Write([]byte("principal\x00" + t.Name))

	return &access.Principal{
		Name:   namePrefix + hex.EncodeToString(mac.Sum(nil)[:8]),
		Grants: t.Grants(),
		Public: true,
		// A stream ends when its ticket expires, or when the key that signed it is revoked.
		Valid: func() bool {
			_, err := s.Verify(Area, inboxAction, text)
			return err == nil
		},
	}, nil
}

// namePrefix starts the name of every principal that Redeem returns.
const namePrefix = "ticket:"

// IsTicketPrincipal reports whether a principal was authenticated by an inbox ticket, through Redeem. p may be nil.
func IsTicketPrincipal(p *access.Principal) bool {
	return p != nil && strings.HasPrefix(p.Name, namePrefix)
}

// OptOut identifies what an unsubscribe link disables.
type OptOut struct{ User, Category, Channel string }

// UnsubscribeLink returns the link for an opt-out.
func (s *Signer) UnsubscribeLink(o OptOut) string {
	return s.link(UnsubscribePath, o.User, o.Category, o.Channel)
}

// OptOutOf verifies the ticket of an UnsubscribeLink request, and returns its opt-out.
func (s *Signer) OptOutOf(r *http.Request) (OptOut, error) {
	t, err := s.verifyLink(r, UnsubscribePath, 2)
	if err != nil {
		return OptOut{}, err
	}
	return OptOut{t.Name, t.Details[0], t.Details[1]}, nil
}

// Delivery identifies the delivery of one user's notification on one channel.
type Delivery struct {
	User         string
	Notification []byte
	Channel      string
}

// ClickLink returns a link that records a click and redirects to target.
func (s *Signer) ClickLink(d Delivery, target string) string {
	return s.link(ClickPath, d.User, string(d.Notification), d.Channel, target)
}

// ClickOf verifies the ticket of a ClickLink request, and returns its delivery and redirect target.
func (s *Signer) ClickOf(r *http.Request) (_ Delivery, target string, _ error) {
	t, err := s.verifyLink(r, ClickPath, 3)
	if err != nil {
		return Delivery{}, "", err
	}
	return Delivery{t.Name, []byte(t.Details[0]), t.Details[1]}, t.Details[2], nil
}

// Callback identifies the attempt for which a provider sends delivery receipts.
type Callback struct {
	Delivery
	Attempt  uint64
	Provider string
}

// CallbackLink returns the URL for the receipts of an attempt.
func (s *Signer) CallbackLink(c Callback) string {
	return s.link(CallbackPath, c.User, string(c.Notification), c.Channel, strconv.FormatUint(c.Attempt, 36), c.Provider, s.publicURL)
}

// CallbackOf verifies the ticket of a CallbackLink request, and returns its attempt. It also reconstructs the original link,
// because a proxy may have rewritten the request's URL.
func (s *Signer) CallbackOf(r *http.Request) (_ Callback, link string, _ error) {
	t, err := s.verifyLink(r, CallbackPath, 5)
	if err != nil {
		return Callback{}, "", err
	}

	attempt, err := strconv.ParseUint(t.Details[2], 36, 64)
	c := Callback{Delivery{t.Name, []byte(t.Details[0]), t.Details[1]}, attempt, t.Details[3]}
	return c, t.Details[4] + CallbackPath + "?" + r.URL.RawQuery, err
}
