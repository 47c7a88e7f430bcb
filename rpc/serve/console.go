package serve

import (
	"context"
	"net/http"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// ConsoleEnv is what a node provides to the web console, which identifies its callers itself.
type ConsoleEnv struct {
	Env
	// IdentifyRequest adds the principal to a request as REST does, unless it has one.
	IdentifyRequest func(*http.Request) (*http.Request, error)
	// Trust lifts the limits for strangers from the connection of a request.
	Trust func(context.Context, *access.Principal)
}

// Console is the handler of the web console.
type Console interface {
	http.Handler
	// IsStream reports whether the answer to a request is an event stream. It ends with Env.Draining.
	IsStream(*http.Request) bool
	Close()
}
