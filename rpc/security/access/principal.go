package access

import (
	"cmp"
	"context"
	"crypto/x509"
	"net/netip"
	"slices"
	"strings"
)

// Principal is an authenticated client. It is immutable. A nil Principal has no permissions.
type Principal struct {
	// Name is "key:NAME", "cert:NAME" or "oidc:SUBJECT". It stays the same when the credential is rotated.
	Name string
	// Person is the human responsible for the credential. The author and approver of a change must be different people.
	Person string
	Grants []Grant
	// Valid reports whether the credential is still accepted with these grants. It is cheap enough to call for each frame of a
	// stream. It is nil if the credential can neither expire nor be revoked.
	Valid func() bool
	// Founder is the name of the tenant that created this key, directly or through other keys. FounderGrants is a principal with that
	// tenant's grants. Both are unset if the key was not created by a tenant.
	Founder       string
	FounderGrants *Principal
	// Quota is shared by all requests of an API key. It is nil for other principals.
	Quota *Quota
	// Details are the arguments of a ticket. The data type that issued the ticket uses them to narrow the grants.
	Details []string
	// Public is set for a credential that anyone can obtain, such as a ticket, a write key or a share link, and for anonymous
	// clients. See Account.
	Public bool
}

// The names of principals without a credential.
const (
	LocalName     = "local"     // on a listener that requires no credential
	AnonymousName = "anonymous" // on a listener that requires a credential
	NodeName      = "node"      // the node itself
)

// KeyPrefix is the prefix of all API keys.
const KeyPrefix = "hfk_"

// WriteKeyPrefix is the prefix of write keys, the public keys that web pages and apps use to send events. They are not valid API
// credentials.
const WriteKeyPrefix = "hfw_"

// HasCredential reports whether p has presented a credential.
func (p *Principal) HasCredential() bool { return p != nil && strings.Contains(p.Name, ":") }

// AccountName returns the name under which p is charged for shared resources such as memory. All keys of a tenant are charged to the
// same account, so that the tenant cannot enlarge its fair share by creating keys.
func (p *Principal) AccountName() string {
	if p == nil {
		return ""
	}
	return cmp.Or(p.Founder, p.Name)
}

// Unrestricted returns a principal with all permissions, for the node itself or for a client that needs no credential.
func Unrestricted(name string) *Principal {
	return &Principal{Name: name, Grants: []Grant{{Admin, Everything, "*"}}}
}

// May reports whether p has at least the given role for the named resource in area.
func (p *Principal) May(role Role, area Area, name string) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) && g.matches(name) })
}

// MayAll reports whether p has at least the given role for all names that begin with prefix. The empty prefix means the whole area.
func (p *Principal) MayAll(role Role, area Area, prefix string) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) && g.includes(prefix) })
}

// MaySome reports whether p has at least the given role for any resource in area.
func (p *Principal) MaySome(role Role, area Area) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) })
}

// ReadOnly reports whether p is a principal whose only role is Read.
func (p *Principal) ReadOnly() bool {
	return p != nil && !p.has(func(g Grant) bool { return g.Role != Read })
}

// Covers reports whether p may do everything that g allows.
func (p *Principal) Covers(g Grant) bool {
	if prefix, wild := strings.CutSuffix(g.Pattern, "*"); wild {
		return p.MayAll(g.Role, g.Area, prefix)
	}
	return p.May(g.Role, g.Area, g.Pattern)
}

func (p *Principal) has(f func(Grant) bool) bool { return p != nil && slices.ContainsFunc(p.Grants, f) }

type principalKey struct{}

// With returns a context for a request of p.
func With(ctx context.Context, p *Principal) context.Context {
	return context.WithValue(ctx, principalKey{}, p)
}

// From returns the principal of a request, or nil.
func From(ctx context.Context) *Principal {
	p, _ := ctx.Value(principalKey{}).(*Principal)
	return p
}

// Credential is what a client presents to authenticate.
type Credential struct {
	// Token is an API key or a JWT. It takes precedence over Certificate.
	Token string
	// Certificate is a client certificate that TLS has verified.
	Certificate *x509.Certificate
	// Signature is a request signature. It takes precedence over Token and Certificate.
	Signature *Signature
	// Addr is the address of the client.
	Addr netip.Addr
}

// AccessKeyPrefix is the prefix of all access key ids.
const AccessKeyPrefix = "HFAK"

// Signature is a request signature, which proves that the client knows the secret of an access key.
type Signature struct {
	AccessKeyID string
	// Verify returns an error unless the request was signed with the given secret.
	Verify func(secret string) error
}

// Authenticate verifies a credential and returns its principal.
type Authenticate func(context.Context, Credential) (*Principal, error)
