package clientip_test

import (
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"

	"github.com/holdfastdb/holdfast/client/clientip"
)

var proxies = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("2001:db8:ff::/48")}

// clientIPOf returns what ip reports for a request with the given remote address and header lines.
func clientIPOf(ip func(*http.Request) string, remoteAddr, header string, lines []string) string {
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.RemoteAddr = remoteAddr
	r.Header[header] = lines
	return ip(r)
}

func TestXForwardedForReturnsRightmostUntrustedAddress(t *testing.T) {
	for name, tt := range map[string]struct {
		remoteAddr string
		lines      []string
		want       string
	}{
		"no header":                              {"10.0.0.1:80", nil, "10.0.0.1"},
		"one proxy":                              {"10.0.0.1:80", []string{"192.0.2.7"}, "192.0.2.7"},
		"two proxies":                            {"10.0.0.1:80", []string{"192.0.2.7, 10.0.0.2"}, "192.0.2.7"},
		"IPv6 proxy and client with a port":      {"[2001:db8:ff::1]:80", []string{"[2001:DB8::7]:1234"}, "2001:db8::7"},
		"IPv4-mapped proxy":                      {"[::ffff:10.0.0.1]:80", []string{"192.0.2.7"}, "192.0.2.7"},
		"header of an unknown sender":            {"192.0.2.7:80", []string{"198.51.100.1"}, "192.0.2.7"},
		"address that the client sent":           {"10.0.0.1:80", []string{"198.51.100.1, 192.0.2.7"}, "192.0.2.7"},
		"proxy address that the client sent":     {"10.0.0.1:80", []string{"198.51.100.1, 10.0.0.9, 192.0.2.7, 10.0.0.2"}, "192.0.2.7"},
		"line that the client sent":              {"10.0.0.1:80", []string{"198.51.100.1", "192.0.2.7"}, "192.0.2.7"},
		"garbage that the client sent":           {"10.0.0.1:80", []string{"x,,, 192.0.2.7"}, "192.0.2.7"},
		"garbage from a proxy":                   {"10.0.0.1:80", []string{"198.51.100.1, unknown, 10.0.0.2"}, "10.0.0.2"},
		"empty element from a proxy":             {"10.0.0.1:80", []string{"198.51.100.1,"}, "10.0.0.1"},
		"a client in the network of the proxies": {"10.0.0.1:80", []string{"10.0.0.3, 10.0.0.2"}, "10.0.0.3"},
		"Unix socket":                            {"@", []string{"192.0.2.7"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			if got := clientIPOf(clientip.XForwardedFor(proxies...), tt.remoteAddr, "X-Forwarded-For", tt.lines); got != tt.want {
				t.Errorf("client IP = %q, want %q", got, tt.want)
			}
		})
	}
}

func TestForwardedReturnsRightmostUntrustedAddress(t *testing.T) {
	for name, tt := range map[string]struct{ line, want string }{
		"address":                        {"for=192.0.2.7", "192.0.2.7"},
		"other parameters":               {`proto=https; For="192.0.2.7:1234" ;by=10.0.0.1`, "192.0.2.7"},
		"IPv6":                           {`for="[2001:db8::7]:1234"`, "2001:db8::7"},
		"two proxies":                    {"for=192.0.2.7, for=10.0.0.2", "192.0.2.7"},
		"address that the client sent":   {"for=198.51.100.1, for=192.0.2.7", "192.0.2.7"},
		"open quote of the client":       {`for="198.51.100.1, for=192.0.2.7`, "192.0.2.7"},
		"hidden address":                 {"for=198.51.100.1, for=_hidden", "10.0.0.1"},
		"no address":                     {"for=198.51.100.1, proto=https", "10.0.0.1"},
		"comma in the client's host":     {`for=192.0.2.7;host="a, for=198.51.100.1"`, "10.0.0.1"},
		"quotes in the client's host":    {`for=192.0.2.7;host="a, for=198.51.100.1;b=\""`, "10.0.0.1"},
		"parameter in the client's host": {`for=192.0.2.7;host="a;for=198.51.100.1"`, "10.0.0.1"},
	} {
		t.Run(name, func(t *testing.T) {
			if got := clientIPOf(clientip.Forwarded(proxies...), "10.0.0.1:80", "Forwarded", []string{tt.line}); got != tt.want {
				t.Errorf("client IP = %q, want %q", got, tt.want)
			}
		})
	}
}

// Clients must not be able to spoof their address with a header that the proxies pass through unchanged.
func TestOtherForwardingHeadersAreIgnored(t *testing.T) {
	if got := clientIPOf(clientip.XForwardedFor(proxies...), "10.0.0.1:80", "Forwarded", []string{"for=198.51.100.1"}); got != "10.0.0.1" {
		t.Errorf("XForwardedFor: got %q, want the address of the connection", got)
	}
	if got := clientIPOf(clientip.Forwarded(proxies...), "10.0.0.1:80", "X-Forwarded-For", []string{"198.51.100.1"}); got != "10.0.0.1" {
		t.Errorf("Forwarded: got %q, want the address of the connection", got)
	}
	if got := clientIPOf(clientip.Connection, "10.0.0.1:80", "X-Forwarded-For", []string{"198.51.100.1"}); got != "10.0.0.1" {
		t.Errorf("Connection: got %q, want the address of the connection", got)
	}
}

func TestNetworkGroupsOnlyIPv6Addresses(t *testing.T) {
	for _, tt := range []struct {
		ip   string
		bits int
		want string
	}{
		{"2001:db8:1:2:3:4:5:6", 64, "2001:db8:1:2::"},
		{"2001:db8:1:2ff:3:4:5:6", 56, "2001:db8:1:200::"},
		{"2001:db8::7", 128, "2001:db8::7"},
		{"192.0.2.7", 64, "192.0.2.7"},
		{"::ffff:192.0.2.7", 64, "192.0.2.7"},
		{"[2001:db8:1:2::7]:80", 64, "2001:db8:1:2::"},
		{"unknown", 64, "unknown"},
		{"", 64, ""},
	} {
		if got := clientip.Network(tt.ip, tt.bits); got != tt.want {
			t.Errorf("Network(%q, %d) = %q, want %q", tt.ip, tt.bits, got, tt.want)
		}
	}
}
