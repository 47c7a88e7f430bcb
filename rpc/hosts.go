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
// Such requests carry the attacker's site name in their Host header, which is how the node recognizes them.
type hosts map[string]bool

// maxHost is the maximum length of a Host header, enough for the longest DNS name and a port. It is limited because some
// responses repeat the host many times.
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

// allows reports whether a request with this Host header is accepted. IP addresses are safe because DNS rebinding needs
// a name. An empty Host is safe because browsers always send one; health checks with HTTP/1.0 do not.
func (h hosts) allows(host string) bool {
	if len(host) > maxHost {
		return false
	}
	name := hostName(host)
	_, err := netip.ParseAddr(name)
	return err == nil || host == "" || h[name]
}

// requireKnownHost rejects requests whose Host header is not allowed.
func (h hosts) requireKnownHost(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !h.allows(r.Host) {
			writeRejection(w, r, http.StatusMisdirectedRequest, "host %q is not a name of this node: to accept it, start the node with --host %[1]s", hostName(r.Host))
			return
		}
		next.ServeHTTP(w, r)
	})
}

const crossOriginMessage = "web pages of other origins than %s cannot send this request; a reverse proxy must pass on the Host header of the browser"

// sameOrigin protects against cross-site request forgery by rejecting cross-origin browser requests. Reads are allowed, because the
// browser hides the response from the page. Requests that do not come from a browser are allowed too.
func sameOrigin(next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		writeRejection(w, r, http.StatusForbidden, crossOriginMessage, r.Host)
	}))
	return protection.Handler(next)
}

// strictSameOrigin is like sameOrigin, but also rejects cross-origin reads. It is for expensive requests.
func strictSameOrigin(next http.HandlerFunc) http.HandlerFunc {
	protection := http.NewCrossOriginProtection()
	return func(w http.ResponseWriter, r *http.Request) {
		// CrossOriginProtection allows every GET, so check the request as if it were a POST.
		asPost := *r
		asPost.Method = http.MethodPost
		if protection.Check(&asPost) != nil {
			writeRejection(w, r, http.StatusForbidden, crossOriginMessage, r.Host)
			return
		}

		next(w, r)
	}
}

// writeRejection responds with a problem document and an explicit HTTP status, for statuses that are not derived from a gRPC
// code.
func writeRejection(w http.ResponseWriter, r *http.Request, code int, format string, args ...any) {
	writeProblem(w, r, &runtime.HTTPStatusError{HTTPStatus: code, Err: serve.StatusOf(serve.Invalidf(format, args...))})
}
