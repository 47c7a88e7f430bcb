package store

import (
	"cmp"
	"context"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// setRequest is a request for one set.
type setRequest[Q any] interface {
	*Q
	GetProject() string
	GetEnv() string
}

// On scopes the authorization of an operation to the flag set specified in its request.
func On[Q any, P setRequest[Q]](o serve.Op) serve.Op {
	return serve.On(o, func(req *Q) string { return GrantName(P(req).GetProject(), P(req).GetEnv()) })
}

// GrantName returns PROJECT/ENV, the name by which grants refer to a set. It does not validate its arguments.
func GrantName(project, env string) string { return ID{project, cmp.Or(env, "default")}.String() }

// SelectorOrDefault returns the given selector. If that is empty and the client may read exactly one set, it returns that set's selector.
func SelectorOrDefault(ctx context.Context, given string) string {
	if given != "" {
		return given
	}

	own := tenant.From(ctx, access.Read, access.Flags).Patterns()
	if len(own) != 1 || strings.HasSuffix(own[0], "*") {
		return ""
	}
	return idOf(own[0]).Selector()
}
