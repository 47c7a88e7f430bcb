// Package users serves holdfast.users.v1.Users, which counts, exports and erases a user's data in all data types. Each type
// declares its part in serve.UserData. This package selects the types, authorizes the client and visits the containers.
package users

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type declares the service.
var Type = serve.Type{
	Area:     access.Everything,
	Services: []protoreflect.FullName{"holdfast.users.v1.Users"},
	Open: func(env serve.Env) (*serve.Service, error) {
		s := &service{env: env, running: tenant.Semaphore{Max: maxRunning}}
		return &serve.Service{Ops: []serve.Op{
			serve.Handled("GetUser", 0, serve.Read, serve.DataRead, withScopes(s, serve.Read, get)).InAnyArea(),
			serve.Handled("ExportUser", 0, serve.Read, serve.DataRead, withScopes(s, serve.Read, export)).InAnyArea(),
			serve.Handled("EraseUser", 0, serve.Write, serve.DataChange, withScopes(s, serve.Write, erase)).InAnyArea(),
		}}, nil
	},
}

const (
	// allTypes is the name that selects every type with user data.
	allTypes = "all"
	// maxRunning is the maximum number of concurrent calls on a node.
	maxRunning = 128
	// extraTime extends the deadline of a call, which may visit thousands of containers or scan a project's events.
	extraTime = time.Minute
)

type service struct {
	env     serve.Env
	running tenant.Semaphore
}

// scope is the part of one data type that a call covers.
type scope struct {
	*serve.UserData
	area access.Area
	user string
	// granted holds the names for which the client has the call's role.
	granted tenant.Names
}

// isRestricted reports whether the type can have containers that the client may not reach. It depends only on the client's grants,
// so it reveals nothing about other tenants.
func (sc scope) isRestricted() bool { return sc.Containers != nil && !sc.granted.All() }

// containers returns the sorted names of the containers to visit. For a type without containers, that is the empty name.
func (sc scope) containers(ctx context.Context) ([]string, error) {
	if strings.Contains(sc.user, "\x00") && !sc.StoresNUL { // NUL separates the parts of row keys
		return nil, nil
	}
	if sc.Containers == nil {
		return []string{""}, nil
	}

	names, err := sc.Containers(ctx)
	return slices.DeleteFunc(names, func(name string) bool { return !sc.granted.Has(name) }), err
}

// request is the request of any method.
type request interface {
	GetUserId() string
	GetTypes() []string
}

// withScopes adapts f into a handler that first validates and authorizes the request for all of its types.
func withScopes[Q request, R any](s *service, role access.Role, f func(context.Context, []scope, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, req Q) (*R, error) {
		scopes, err := s.scopesOf(access.From(ctx), role, req)
		if err != nil {
			return nil, err
		}

		release, ok := s.running.Take(access.From(ctx))
		if !ok {
			return nil, serve.Errorf(serve.Overloaded, "this node is busy with the data of other users: try again")
		}
		defer release()

		ctx, endPoll := serve.LongPoll(ctx, extraTime)
		defer endPoll()
		ctx, stop := serve.CancelOnClose(ctx, s.env.Draining)
		defer stop()

		// A request can be extended only once at a time, and a data type may try to do so too.
		ctx = serve.WithDeadlineExtender(ctx, context.WithTimeout)
		return f(ctx, scopes, req)
	}
}

// scopesOf returns a scope for each type in a request. It returns a permission error unless p has the role in all of them.
func (s *service) scopesOf(p *access.Principal, role access.Role, req request) (scopes []scope, _ error) {
	// Accept every id that a type has ever stored, which is more than check.UserID allows.
	user := req.GetUserId()
	if user == "" || len(user) > serve.MaxFieldBytes || !utf8.ValidString(user) {
		return nil, serve.Invalidf("user_id must have 1 to %d bytes of UTF-8", serve.MaxFieldBytes)
	}

	// Only a read defaults to all types. A client that expects an erasure to cover less must not destroy more.
	names := req.GetTypes()
	if len(names) == 0 && role == serve.Read {
		names = []string{allTypes}
	}

	types, err := selectTypes(s.env.Types.WithUserData(), names)
	if err != nil {
		return nil, err
	}

	for _, t := range types {
		sc := scope{UserData: s.env.Table.ServiceOf(t.Area).UserData, area: t.Area, user: user, granted: tenant.Of(p, role, t.Area)}
		switch {
		case sc.Containers == nil && !sc.granted.Has(user):
			return nil, serve.Deny(p, role, t.Area, user)
		case !p.MaySome(role, t.Area):
			return nil, serve.Deny(p, role, t.Area, "*")
		case !serve.AllHaveLevel(s.env.Node, t.State.Level):
			return nil, fmt.Errorf("%w: %s", fsm.ErrTooNew, t.Title)
		}
		scopes = append(scopes, sc)
	}
	return scopes, nil
}

// selectTypes returns the types that a request's types field names, in the order of all. A type's title, such as autocomplete,
// is accepted in place of its area.
func selectTypes(all serve.Types, field []string) (serve.Types, error) {
	choices := fmt.Sprintf("use %s, or any of %s", allTypes, serve.JoinWords(all.DataAreas(), "and"))
	if len(field) == 0 {
		return nil, serve.Invalidf("types is required: %s", choices)
	}

	selected := make(map[access.Area]bool)
	for name := range strings.SplitSeq(strings.Join(field, ","), ",") {
		isKnown := false
		for _, t := range all {
			if name == allTypes || name == string(t.Area) || name == t.Title {
				selected[t.Area] = true
				isKnown = true
			}
		}

		if !isKnown {
			return nil, serve.Invalidf("types has %.64q, which is not a type with user data: %s", name, choices)
		}
	}

	return slices.DeleteFunc(all, func(t serve.Type) bool { return !selected[t.Area] }), nil
}
