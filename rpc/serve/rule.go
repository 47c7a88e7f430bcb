package serve

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Access is the role that a caller needs.
type Access = access.Role

// The roles. Each includes the previous one.
const (
	Read  = access.Read
	Write = access.Write
	Admin = access.Admin
)

// Scope says for which names of its area a caller needs the role of an operation.
type Scope uint8

// The scopes.
const (
	WholeArea Scope = iota
	Named           // see On and OnAll
	Filtered        // see Op.Filtered
	AnyArea         // see Op.InAnyArea
	AnyCaller       // see Op.ForAnyCaller
	Public          // see Op.Public
)

// Rule says who may call an operation.
type Rule struct {
	Area  access.Area
	Role  Access
	Scope Scope
}

// On returns an operation that needs its role only for the name in the request. The request is not validated yet. If the
// operation has another request in frames, apply On for each of the two. In a stream, each received message is checked.
func On[Q any](o Op, name func(*Q) string) Op {
	return OnAll(o, func(q *Q) []string { return []string{name(q)} })
}

// OnAll is like On, for several names. A request without names needs the role for the whole area.
func OnAll[Q any](o Op, names func(*Q) []string) Op {
	others := o.names
	o.scope = max(o.scope, Named)

	o.names = func(request any) []string {
		if q, ok := request.(*Q); ok {
			return names(q)
		}
		if others != nil {
			return others(request)
		}
		return nil
	}
	return o
}

// Filtered returns an operation that admits callers who have its role for some name. Its function must check or filter
// names with Allow. If it also has On or OnAll, the names that they find are checked first.
func (o Op) Filtered() Op {
	o.scope = Filtered
	return o
}

// InAnyArea returns an operation that admits callers who have its role anywhere. Its function must check their grants.
func (o Op) InAnyArea() Op {
	o.scope = AnyArea
	return o
}

// ForAnyCaller returns an operation that needs a principal, but no grant.
func (o Op) ForAnyCaller() Op {
	o.scope = AnyCaller
	return o
}

// Public returns an HTTP operation that needs no credential.
func (o Op) Public() Op {
	o.scope = Public
	return o
}

// In returns an operation that belongs to another area than its type.
func (o Op) In(area access.Area) Op {
	o.area = area
	return o
}

// Admit returns an error if the rule refuses all requests of p. It can be called before the request is read.
func (r *Rule) Admit(p *access.Principal) error {
	if r.allowsAll(p) || (r.Scope != WholeArea && p.MaySome(r.Role, r.Area)) {
		return nil
	}
	if r.Scope == AnyArea {
		return Deny(p, r.Role, access.Everything, "*")
	}

	err := Deny(p, r.Role, r.Area, "*")
	if r.Scope != WholeArea && KindOf(err) == PermissionDenied { // otherwise, operators would grant more than is needed
		return Errorf(PermissionDenied, `%s lacks the grant "%s:%s" for the names that it uses`, p.Name, r.Role, r.Area)
	}
	return err
}

func (r *Rule) allowsAll(p *access.Principal) bool {
	return p.MayAll(r.Role, r.Area, "") || r.Scope == Public || (r.Scope == AnyCaller && p != nil) ||
		(r.Scope == AnyArea && p != nil && slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return g.Role >= r.Role }))
}

func (r *Rule) allow(p *access.Principal, name string) error {
	if r == nil { // outside of an operation
		r = &Rule{Area: access.Everything, Role: Admin}
	}
	if p.May(r.Role, r.Area, name) {
		return nil
	}
	return Deny(p, r.Role, r.Area, name)
}

// authorize checks a decoded request.
func (o *operation) authorize(p *access.Principal, q any) error {
	if o.rule.allowsAll(p) {
		return nil
	}

	names := o.namesOf(q)
	if i := slices.IndexFunc(names, func(name string) bool { return !p.May(o.Access, o.rule.Area, name) }); i >= 0 {
		return Deny(p, o.Access, o.rule.Area, names[i])
	}
	if len(names) == 0 && o.scope != Filtered {
		return Deny(p, o.Access, o.rule.Area, "*")
	}
	return o.rule.Admit(p)
}

func (o *operation) namesOf(q any) []string {
	if o.names == nil {
		return nil
	}
	return o.names(q)
}

type ruleKey struct{}

// WithRule returns a context in which Allow applies r.
func WithRule(ctx context.Context, r *Rule) context.Context {
	return context.WithValue(ctx, ruleKey{}, r)
}

// Allow returns an error unless the caller has the role of the current operation for a name. The error contains the name.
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

// Allow is like the function Allow, for planned steps.
func (w Who) Allow(name string) error { return w.rule.allow(w.Principal, name) }

// ErrNoCredential is the error for callers without a credential.
var ErrNoCredential = Errorf(Unauthenticated, `the request needs a credential: send an API key as "Authorization: Bearer KEY"`)

// Deny returns the error for a caller who lacks a grant.
func Deny(p *access.Principal, role Access, area access.Area, pattern string) error {
	if p == nil || p.Name == access.AnonymousName {
		return ErrNoCredential
	}
	return Errorf(PermissionDenied, "%s lacks the grant %.600q", p.Name, fmt.Sprintf("%s:%s:%s", role, area, pattern))
}

// IsDenial reports whether err refuses a caller for its credential or grants.
func IsDenial(err error) bool {
	if err == nil {
		return false
	}
	k := KindOf(err)
	return k == PermissionDenied || k == Unauthenticated
}

// validInterval is how often the credentials of waiting callers are checked.
const validInterval = time.Second

// errCredentialEnded invites a retry, because the client may already have the next credential.
var errCredentialEnded = Errorf(Unavailable, "the credential has expired, or was revoked or changed: connect again")

// CheckValid returns an error if the caller's credential has ended. Call it after reading a request: a caller can send
// its headers, and hold back the rest until its key is revoked.
func CheckValid(ctx context.Context) error {
	if p := access.From(ctx); p != nil && p.Valid != nil && !p.Valid() {
		return errCredentialEnded
	}
	return nil
}

// WhileValid returns a context that ends when the credential of its caller does.
func WhileValid(ctx context.Context) (context.Context, context.CancelFunc) {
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
			time.AfterFunc(validInterval, check)
		default:
			cancel(errCredentialEnded)
		}
	}

	first := time.AfterFunc(validInterval, check)
	return ctx, func() {
		first.Stop()
		cancel(nil)
	}
}
