package rpc

import (
	"net"
	"net/http"
	"net/netip"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// hosts is the set of host names that a node accepts in HTTP requests. It protects against DNS rebinding: an attacker
// can make the name of a web site resolve to the node's address, so that browsers treat the node as part of that site.
// But the requests then have the site's name in their Host header.
type hosts map[string]bool

// maxHost fits the longest name in DNS with a port. Some answers repeat the host many times.
const maxHost = 260

func newHosts(names []string) hosts {
	h := hosts{"localhost": true}
	for _, name := range names {
		h[hostName(name)] = true
	}
	return h
}

// hostName returns the host of a Host header in lower case, without port, brackets and final dot.
func hostName(host string) string {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return strings.ToLower(strings.TrimSuffix(strings.Trim(host, "[]"), "."))
}

// known reports whether a request with this Host header is accepted. IP addresses are safe because DNS rebinding needs
// a name. An empty Host is safe because browsers always send one; health checks with HTTP/1.0 do not.
func (h hosts) known(host string) bool {
	if len(host) > maxHost {
		return false
	}
	name := hostName(host)
	_, err := netip.ParseAddr(name)
	return err == nil || host == "" || h[name]
}

// only refuses requests with an unknown Host.
func (h hosts) only(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !h.known(r.Host) {
			writeRefusal(w, r, http.StatusMisdirectedRequest, "host %q is not a name of this node: to accept it, start the node with --host %[1]s", hostName(r.Host))
			return
		}
		next.ServeHTTP(w, r)
	})
}

const foreignPage = "web pages of other origins than %s cannot send this request; a reverse proxy must pass on the Host header of the browser"

// sameOrigin refuses requests from web pages of other origins, except reads: browsers do not show the page their
// answers. Requests that do not come from a browser are accepted.
func sameOrigin(next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		writeRefusal(w, r, http.StatusForbidden, foreignPage, r.Host)
	}))
	return protection.Handler(next)
}

// ownPagesOnly refuses all requests from web pages of other origins, including reads. It is for expensive requests.
func ownPagesOnly(next http.HandlerFunc) http.HandlerFunc {
	protection := http.NewCrossOriginProtection()
	return func(w http.ResponseWriter, r *http.Request) {
		change := *r
		change.Method = http.MethodPost
		if protection.Check(&change) != nil {
			writeRefusal(w, r, http.StatusForbidden, foreignPage, r.Host)
			return
		}

		next(w, r)
	}
}

// writeRefusal answers with a problem document and an HTTP status that has no gRPC code.
func writeRefusal(w http.ResponseWriter, r *http.Request, code int, format string, args ...any) {
	writeProblem(r.Context(), nil, nil, w, r, &runtime.HTTPStatusError{HTTPStatus: code, Err: serve.StatusOf(serve.Invalidf(format, args...))})
}
