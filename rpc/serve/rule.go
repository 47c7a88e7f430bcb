package serve

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Access is the role that an operation requires.
type Access = access.Role

// The roles; see access.Role.Includes.
const (
	Read    = access.Read
	Send    = access.Send
	Consume = access.Consume
	Write   = access.Write
	Admin   = access.Admin
)

// Scope determines for which resource names a client must have an operation's role. A grant has the form
// role:area:pattern, and its pattern is matched against these names.
type Scope uint8

// The scopes. Each comment says for which resource names the client needs the role.
const (
	WholeArea    Scope = iota // all names in the area; the default
	Named                     // the names in the request; see On and OnAll
	Filtered                  // at least one name, and the operation authorizes individual names itself; see Op.Filtered
	AnyArea                   // any name in any area; see Op.InAnyArea
	AnyPrincipal              // none, but the client must have a principal; see Op.ForAnyPrincipal
	Public                    // none, and no credential is needed; see Op.Public
)

// Rule is the authorization requirement of an operation: the client must have Role in Area, for the resource names that Scope
// selects.
type Rule struct {
	Area  access.Area
	Role  Access
	Scope Scope
}

// On returns a copy of o that requires its role only for the resource name that name extracts from the request. name is
// called before the request is validated. If the operation has a different request type in frames, apply On once for
// each type. In a stream, every received message is checked.
func On[Q any](o Op, name func(*Q) string) Op {
	return OnAll(o, func(req *Q) []string { return []string{name(req)} })
}

// OnAll is like On for a request with several names, all of which must be allowed. A request without names requires the
// role for the whole area.
func OnAll[Q any](o Op, names func(*Q) []string) Op {
	previous := o.names
	o.scope = max(o.scope, Named)

	o.names = func(request any) []string {
		if req, ok := request.(*Q); ok {
			return names(req)
		}
		if previous != nil {
			return previous(request)
		}
		return nil
	}
	return o
}

// Filtered returns a copy of o that admits any client that has the role for at least one name. The operation itself
// must then check or filter names with Allow. Names from On or OnAll, if any, are checked first.
func (o Op) Filtered() Op {
	o.scope = Filtered
	return o
}

// InAnyArea returns a copy of o that admits any client that has the role in some area. The operation itself must check
// the client's grants.
func (o Op) InAnyArea() Op {
	o.scope = AnyArea
	return o
}

// ForAnyPrincipal returns a copy of o that requires a principal but no grant.
func (o Op) ForAnyPrincipal() Op {
	o.scope = AnyPrincipal
	return o
}

// Public returns a copy of o that requires no credential. Only HTTP operations can be public.
func (o Op) Public() Op {
	o.scope = Public
	return o
}

// Admit returns an error if the rule would deny every request from p. It does not need the request, so it can be called
// before the body is read.
func (r *Rule) Admit(p *access.Principal) error {
	if r.allowsAll(p) || (r.Scope != WholeArea && p.MaySome(r.Role, r.Area)) {
		return nil
	}
	if r.Scope == AnyArea {
		return Deny(p, r.Role, access.Everything, "*")
	}

	err := Deny(p, r.Role, r.Area, "*")
	if r.Scope != WholeArea && KindOf(err) == PermissionDenied {
		// Do not suggest the pattern "*", or operators would grant more than is needed.
		return Errorf(PermissionDenied, `%s lacks the grant "%s:%s" for the names that it uses`, p.Name, r.Role, r.Area)
	}
	return err
}

// allowsAll reports whether the rule admits p whatever names its request contains.
func (r *Rule) allowsAll(p *access.Principal) bool {
	switch {
	case p.MayAll(r.Role, r.Area, ""), r.Scope == Public:
		return true
	case r.Scope == AnyPrincipal:
		return p != nil
	case r.Scope == AnyArea:
		return p != nil && slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return g.Role.Includes(r.Role) })
	}
	return false
}

// allow returns an error unless p has the rule's role for name. If r is nil, as it is outside an operation,
// p needs the Admin role in all areas.
func (r *Rule) allow(p *access.Principal, name string) error {
	if r == nil {
		r = &Rule{Area: access.Everything, Role: Admin}
	}
	if p.May(r.Role, r.Area, name) {
		return nil
	}
	return Deny(p, r.Role, r.Area, name)
}

// authorize returns an error unless p may execute the decoded request.
func (o *operation) authorize(p *access.Principal, req any) error {
	if o.rule.allowsAll(p) {
		return nil
	}

	names := o.namesOf(req)
	if i := slices.IndexFunc(names, func(name string) bool { return !p.May(o.Access, o.rule.Area, name) }); i >= 0 {
		return Deny(p, o.Access, o.rule.Area, names[i])
	}
	if len(names) == 0 && o.scope != Filtered {
		return Deny(p, o.Access, o.rule.Area, "*")
	}
	return o.rule.Admit(p)
}

func (o *operation) namesOf(req any) []string {
	if o.names == nil {
		return nil
	}
	return o.names(req)
}

type ruleKey struct{}

// WithRule returns a context in which Allow applies r.
func WithRule(ctx context.Context, r *Rule) context.Context {
	return context.WithValue(ctx, ruleKey{}, r)
}

// Allow returns an error unless the client has the current operation's role for the resource name. The error message
// may include name.
func Allow(ctx context.Context, name string) error {
	r, _ := ctx.Value(ruleKey{}).(*Rule)
	err := r.allow(access.From(ctx), name)
	if err != nil {
		if f, ok := ctx.Value(onDenialKey{}).(func(context.Context, error, ...string)); ok {
			f(ctx, err, name)
		}
	}
	return err
}

// ErrNoCredential is the error for a request that needs a credential and has none.
var ErrNoCredential = Errorf(Unauthenticated, `the request needs a credential: send an API key as "Authorization: Bearer KEY"`)

// Deny returns the error for a principal that lacks a grant: ErrNoCredential if it is unauthenticated, and otherwise a
// PermissionDenied error that names the grant.
func Deny(p *access.Principal, role Access, area access.Area, pattern string) error {
	if p == nil || p.Name == access.AnonymousName {
		return ErrNoCredential
	}
	return Errorf(PermissionDenied, "%s lacks the grant %.600q", p.Name, fmt.Sprintf("%s:%s:%s", role, area, pattern))
}

// IsDenial reports whether err is an authentication or authorization failure.
func IsDenial(err error) bool {
	if err == nil {
		return false
	}
	k := KindOf(err)
	return k == PermissionDenied || k == Unauthenticated
}

// credentialCheckInterval is how often CancelOnRevocation rechecks a credential.
const credentialCheckInterval = time.Second

// errCredentialInvalid is retryable, because the client may already have a new credential.
var errCredentialInvalid = Errorf(Unavailable, "the credential has expired, or was revoked or changed: connect again")

// CheckCredential returns an error if the client's credential has expired or has been revoked or changed. Call it after
// reading the request body: a malicious client can authenticate with its headers and delay the body until after its key
// is revoked.
func CheckCredential(ctx context.Context) error {
	if p := access.From(ctx); p != nil && p.Valid != nil && !p.Valid() {
		return errCredentialInvalid
	}
	return nil
}

// CancelOnRevocation returns a context that is canceled when the client's credential becomes invalid. It checks once per
// second.
func CancelOnRevocation(ctx context.Context) (context.Context, context.CancelFunc) {
	p := access.From(ctx)
	if p == nil || p.Valid == nil {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancelCause(ctx)
	var check func()
	check = func() {
		switch {
		case ctx.Err() != nil:
		case p.Valid():
			time.AfterFunc(credentialCheckInterval, check)
		default:
			cancel(errCredentialInvalid)
		}
	}

	timer := time.AfterFunc(credentialCheckInterval, check)
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}
