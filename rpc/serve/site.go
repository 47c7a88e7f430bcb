package serve

import (
	"context"
	"net/http"
	"net/netip"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

// Site serves a data type's web visitors, such as people who follow a short link. It receives every path that is not
// one of the node's routes.
type Site interface {
	// Serve handles a request. public is true on the public listener and false on the API listener.
	Serve(w http.ResponseWriter, r *http.Request, public bool)
	// HasHost reports whether the value of a Host header is one of the site's domains.
	HasHost(host string) bool
}

// Web is the configuration that a node's data types share for serving browsers.
type Web struct {
	// TrustedProxies are the networks whose X-Forwarded-For header is trusted.
	TrustedProxies []netip.Prefix
	// Visitors determines the device and the country that a request comes from, from its User-Agent header and address.
	Visitors *visitor.Classifier
	// Addresses lists every host:port on which the node serves HTTP.
	Addresses []string
	// TLS is true if the API listener uses TLS.
	TLS bool
	// PublicURL is the base URL, without a trailing slash, of generated links to a Route. PublicURLGiven is true if the
	// operator has set it with --public-url. Otherwise PublicURL points to this node.
	PublicURL      string
	PublicURLGiven bool
}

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

// Origin returns the scheme and the host to which the client has sent the REST request in ctx, according to its X-Forwarded headers and its
// Host header. host is empty if it is unknown or invalid, as for most gRPC calls.
func Origin(ctx context.Context) (scheme, host string) {
	scheme = "http"
	if strings.EqualFold(firstForwarded(ctx, "x-forwarded-proto"), "https") {
		scheme = "https"
	}

	host = firstForwarded(ctx, "x-forwarded-host")
	if CheckText("host", host) != nil {
		return scheme, ""
	}
	return scheme, host
}

// firstForwarded returns the first value of a header to which each proxy may append: the value from the proxy nearest to the client.
func firstForwarded(ctx context.Context, name string) string {
	value, _, _ := strings.Cut(header(ctx, name), ",")
	return strings.TrimSpace(value)
}
