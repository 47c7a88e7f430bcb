// Package clientip determines the client IP address of an HTTP request, even behind proxies. Rate limits and sessions need that
// address, and a client must not be able to choose it.
//
// Without a proxy, use [Connection]. Behind proxies, use [XForwardedFor] or [Forwarded], depending on the header that they write, and
// name their networks:
//
//	ip := clientip.XForwardedFor(netip.MustParsePrefix("10.0.0.0/8"))
//	limited := httplimit.New(c.Limits(), httplimit.ByNetwork(ip), nil).Wrap(handler)
//
// Only addresses that these proxies have added are trusted, so a forged header has no effect. Package httpsession accepts the same
// function. Nothing in this package calls the cluster.
package clientip

import (
	"net/http"
	"net/netip"

	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
)

// Connection returns the IP address of a request's connection. Use it if no proxy is in front of the server. It returns
// "" for a connection over a Unix socket.
func Connection(r *http.Request) string {
	a, ok := Parse(r.RemoteAddr)
	if !ok {
		return ""
	}
	return a.String()
}

// XForwardedFor returns a function that reads the client's address from the X-Forwarded-For header. proxies are the
// networks of your trusted proxies. The address is the last one in the header that is not in these networks. Earlier addresses are
// untrusted, because a client can send its own header and proxies only append to it. The header is ignored unless the connection
// comes from a proxy.
//
// If a proxy appended something other than an address, the function returns the address of that proxy.
func XForwardedFor(proxies ...netip.Prefix) func(*http.Request) string {
	return forwarded.XForwardedFor(proxies...)
}

// Forwarded is like XForwardedFor, but reads the Forwarded header (RFC 7239). Use the header that your proxies write:
// many proxies forward the other header unchanged, so reading it would let clients spoof their address.
func Forwarded(proxies ...netip.Prefix) func(*http.Request) string {
	return forwarded.RFC7239(proxies...)
}

// Network masks an IPv6 address to a prefix of the given number of bits. Most clients control a whole /64 and can use any address
// in it. IPv4 addresses are not masked, and invalid text is returned unchanged.
func Network(ip string, bits int) string {
	a, ok := Parse(ip)
	if !ok {
		return ip
	}

	if network, err := a.Prefix(bits); err == nil && a.Is6() {
		a = network.Addr()
	}
	return a.String()
}

// Parse parses an IP address in any of the formats that servers and proxies use: with a port, in brackets, or with a zone. An
// IPv4-mapped IPv6 address becomes the IPv4 address.
func Parse(text string) (netip.Addr, bool) { return forwarded.Parse(text) }
