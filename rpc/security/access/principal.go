package access

import (
	"cmp"
	"context"
	"crypto/x509"
	"net/netip"
	"slices"
	"strings"
)

// Principal is a caller whose credential was accepted. It is immutable. A nil Principal may do nothing.
type Principal struct {
	// Name is "key:NAME", "cert:NAME" or "oidc:SUBJECT". It stays the same when the credential is rotated.
	Name string
	// Person is the human responsible for the credential. Approvals need two different ones.
	Person string
	Grants []Grant
	// Valid reports whether the credential is still accepted with these grants. It is cheap enough to call for each frame
	// of a stream. It is nil if the credential cannot end.
	Valid func() bool
	// Founder is set for a key that a tenant has created, directly or through other keys. It is the name of that tenant.
	// FounderGrants has its grants.
	Founder       string
	FounderGrants *Principal
	// Quota is shared by all requests of an API key. It is nil for other principals.
	Quota *Quota
	// Details are set for the holder of a ticket. The data type of the ticket restricts the grants by them.
	Details []string
	// Public is set for a credential that anyone can obtain, such as a ticket, a write key or a share link, and for anonymous
	// clients. See Account.
	Public bool
}

// The names of principals without a credential.
const (
	LocalName     = "local"     // on a listener that needs none
	AnonymousName = "anonymous" // on a listener that needs one
	NodeName      = "node"      // the node itself
)

// KeyPrefix is the beginning of all API keys.
const KeyPrefix = "hfk_"

// WriteKeyPrefix is the beginning of the public keys with which pages and apps send events. They are no credentials for the API.
const WriteKeyPrefix = "hfw_"

// HasCredential reports whether p has presented a credential.
func (p *Principal) HasCredential() bool { return p != nil && strings.Contains(p.Name, ":") }

// Share returns the name under which p uses what all callers share, such as memory. The keys of a tenant have one share
// together, or it could get more by creating keys.
func (p *Principal) Share() string {
	if p == nil {
		return ""
	}
	return cmp.Or(p.Founder, p.Name)
}

// Unrestricted returns a principal that may do everything: the node itself, or a caller who needs no credential.
func Unrestricted(name string) *Principal {
	return &Principal{Name: name, Grants: []Grant{{Admin, Everything, "*"}}}
}

// May reports whether p has a role for a name.
func (p *Principal) May(role Role, area Area, name string) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) && g.matches(name) })
}

// MayAll reports whether p has a role for all names that begin with prefix. The empty prefix means the whole area.
func (p *Principal) MayAll(role Role, area Area, prefix string) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) && g.includes(prefix) })
}

// MaySome reports whether p has a role for at least one name of an area.
func (p *Principal) MaySome(role Role, area Area) bool {
	return p.has(func(g Grant) bool { return g.applies(role, area) })
}

// ReadOnly reports whether p is a principal without any role above Read.
func (p *Principal) ReadOnly() bool {
	return p != nil && !p.has(func(g Grant) bool { return g.Role > Read })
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

// Credential is what a caller has presented.
type Credential struct {
	// Token is an API key or a JWT. It takes precedence over Certificate.
	Token string
	// Certificate is a client certificate that TLS has verified.
	Certificate *x509.Certificate
	// Signature takes precedence over both.
	Signature *Signature
	// Addr is the address of the caller.
	Addr netip.Addr
}

// AccessKeyPrefix is the beginning of the ids of all access keys.
const AccessKeyPrefix = "HFAK"

// Signature is the proof that a caller has the secret of an access key.
type Signature struct {
	AccessKeyID string
	// Verify returns an error unless the request was signed with the secret.
	Verify func(secret string) error
}

// Authenticate returns the principal of a credential.
type Authenticate func(context.Context, Credential) (*Principal, error)
