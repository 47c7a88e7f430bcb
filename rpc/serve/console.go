package serve

import (
	"context"
	"net/http"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// ConsoleEnv is what a node provides to the web console, which authenticates its clients itself.
type ConsoleEnv struct {
	Env
	// IdentifyRequest authenticates a request in the same way as the REST API and attaches the principal, unless the
	// request already has one.
	IdentifyRequest func(*http.Request) (*http.Request, error)
	// Trust exempts the request's connection from the limits for unauthenticated clients.
	Trust func(context.Context, *access.Principal)
}

// Console is the handler of the web console.
type Console interface {
	http.Handler
	// IsStream reports whether the response to a request is an event stream. Such streams end when Env.Draining is
	// closed.
	IsStream(*http.Request) bool
	// Close releases the console's resources.
	Close()
}
