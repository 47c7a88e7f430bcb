package serve

import (
	"net/http"
	"net/netip"
	"time"
)

// Site serves the visitors of short links. It gets all paths that are not routes of the node.
type Site interface {
	// Serve answers a request. public is true on the public listener, and false on the listener of the API.
	Serve(w http.ResponseWriter, r *http.Request, public bool)
	// HasHost reports whether a Host header names a domain of the site.
	HasHost(host string) bool
}

// Defaults of LinkOptions.
const (
	DefaultLinkStaleness = time.Second
	DefaultLinkCache     = 512 << 20
	DefaultLinkMisses    = 120
)

// LinkOptions are a node's settings for short links. Zero values select the defaults.
type LinkOptions struct {
	// Staleness is how long a node redirects from memory without an answer from the link's shard.
	Staleness time.Duration
	// CacheBytes limits the memory for copies of links.
	CacheBytes int
	// Misses is the number of unknown codes that a client may ask for in a minute. A negative number means no limit.
	Misses int
	// TrustedProxies are the networks whose X-Forwarded-For header is believed.
	TrustedProxies []netip.Prefix
	// BlockList is a file with the hosts to which no link may lead.
	BlockList string
	// GeoIP is a MaxMind database with the countries of addresses.
	GeoIP string
	// ClickRetention is how long detailed statistics are kept.
	ClickRetention time.Duration
	// Listeners has each host:port at which the node serves links.
	Listeners []string
	// TLS is true if the listener of the API uses TLS.
	TLS bool
}
