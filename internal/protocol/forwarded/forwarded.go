// Package forwarded determines the address of an HTTP client behind proxies, for the SDK and the server. Package
// client/clientip is its public API and documents the rules.
package forwarded

import (
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// XForwardedFor returns a function that reads the last address in the X-Forwarded-For header that is not in proxies.
func XForwardedFor(proxies ...netip.Prefix) func(*http.Request) string {
	return clientAddrFunc(proxies, "X-Forwarded-For", Parse)
}

// RFC7239 is like XForwardedFor, but reads the Forwarded header.
func RFC7239(proxies ...netip.Prefix) func(*http.Request) string {
	return clientAddrFunc(proxies, "Forwarded", forwardedFor)
}

// clientAddrFunc returns a function that starts at the connection's address and walks a header from right to left for as long as the
// address belongs to a trusted proxy.
func clientAddrFunc(proxies []netip.Prefix, header string, parse func(string) (netip.Addr, bool)) func(*http.Request) string {
	return func(r *http.Request) string {
		client, ok := Parse(r.RemoteAddr)
		if !ok {
			return ""
		}

		for _, line := range slices.Backward(r.Header.Values(header)) {
			for more := true; more; {
				if !slices.ContainsFunc(proxies, func(p netip.Prefix) bool { return p.Contains(client) }) {
					return client.String()
				}

				element := line
				comma := strings.LastIndexByte(line, ',')
				if more = comma >= 0; more {
					line, element = line[:comma], line[comma+1:]
				}

				next, ok := parse(element)
				if !ok {
					return client.String()
				}
				client = next
			}
		}

		return client.String()
	}
}

// forwardedFor returns the address in an element of a Forwarded header, such as for="[2001:db8::1]:80";proto=https. The header
// was split at every comma, including quoted ones. An element with unbalanced quotes is therefore rejected: it could be part
// of a client-controlled value, such as the host.
func forwardedFor(element string) (client netip.Addr, ok bool) {
	for pair := range strings.SplitSeq(element, ";") {
		name, value, _ := strings.Cut(strings.TrimSpace(pair), "=")
		if len(value) >= 2 && value[0] == '"' && value[len(value)-1] == '"' {
			value = value[1 : len(value)-1]
		}
		if strings.ContainsAny(value, `"\`) {
			return netip.Addr{}, false
		}
		if strings.EqualFold(name, "for") {
			client, ok = Parse(value)
		}
	}
	return client, ok
}

// Parse returns the IP address in a text that may have a port, brackets or a zone.
func Parse(text string) (netip.Addr, bool) {
	text = strings.TrimSpace(text)
	if host, _, err := net.SplitHostPort(text); err == nil {
		text = host
	} else if inner, ok := strings.CutPrefix(text, "["); ok {
		text = strings.TrimSuffix(inner, "]")
	}

	a, err := netip.ParseAddr(text)
	return a.Unmap().WithZone(""), err == nil
}
