// Package fence carries a request's fencing token in its context, from the layer that deduplicates requests (package serve) to the
// one that proposes their commands (package node). The token thus reaches every command, however a handler sends it.
package fence

import "context"

// Token has the fields of fsm.Fence, which documents them, and can be converted to it. The zero value means no fence.
type Token struct {
	Request [16]byte
	Token   uint64
}

type tokenKey struct{}

// With returns a context whose commands are sent with t.
func With(ctx context.Context, t Token) context.Context { return context.WithValue(ctx, tokenKey{}, t) }

// From returns the token in ctx, or the zero value.
func From(ctx context.Context) Token {
	t, _ := ctx.Value(tokenKey{}).(Token)
	return t
}
