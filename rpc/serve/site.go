package serve

import (
	"net/http"
	"net/netip"

	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

// Site serves the visitors of a data type. It gets all paths that are not routes of the node.
type Site interface {
	// Serve answers a request. public is true on the public listener, and false on the listener of the API.
	Serve(w http.ResponseWriter, r *http.Request, public bool)
	// HasHost reports whether a Host header names a domain of the site.
	HasHost(host string) bool
}

// Web is what the data types of a node share to serve browsers.
type Web struct {
	// TrustedProxies are the networks whose X-Forwarded-For header is believed.
	TrustedProxies []netip.Prefix
	// Visitors finds the device and the country of a request.
	Visitors *visitor.Reader
	// Addresses has each host:port at which the node serves HTTP.
	Addresses []string
	// TLS is true if the listener of the API uses TLS.
	TLS bool
	// PublicURL is the base of links to routes, without a final slash. If it was not given, it leads to this node.
	PublicURL      string
	PublicURLGiven bool
}
