// Package target parses and normalizes the target URLs of short links. It follows the WHATWG URL Standard, as browsers
// do, so that the host that was checked is the host that visitors reach.
package target

import (
	"errors"
	"fmt"
	"net/netip"
	neturl "net/url"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/nlnwa/whatwg-url/url"
	"golang.org/x/net/idna"
)

// MaxBytes is the maximum length of a URL. Many proxies reject longer headers.
const MaxBytes = 8192

var errURL = errors.New("use an http or https URL with a valid host and port, such as https://example.com/page")

var parser = url.NewParser(url.WithPreParseHostFunc(rejectMisparsedHost))

// misparsedHost matches hosts that the whatwg-url library, unlike browsers, parses as a different host: those with repeated brackets, and
// those that look like IPv4 addresses but contain a plus or minus sign. The library would read -1 as 255.255.255.255.
var misparsedHost = regexp.MustCompile(`\[\[|\]\]|(^|\.)(0?[+-]\d+|0x[+-][\da-f]+)(\.(\d+|0x[\da-f]*))*\.?$`)

// rejectMisparsedHost replaces a host that the library would misparse with one that it rejects.
func rejectMisparsedHost(_ *url.Url, host string) string {
	name, _ := neturl.PathUnescape(host) // errors from both conversions are ignored: the parser reports them later
	name, _ = idna.Lookup.ToUnicode(name)
	if strings.ContainsAny(name, "[+-") && misparsedHost.MatchString(name) {
		return "<"
	}
	return host
}

// validDNSName reports whether a host has a length that the DNS allows, and no empty label.
func validDNSName(host string) bool {
	host = strings.TrimRight(host, ".")
	return len(host) <= maxName && !strings.Contains("."+host+".", "..")
}

// Canonical returns the canonical form of an http or https URL, which is printable ASCII. Errors do not contain the URL.
func Canonical(text string) (string, error) {
	text = strings.Trim(text, " ")
	switch {
	case len(text) > MaxBytes:
		return "", fmt.Errorf("it has %d bytes, the maximum is %d", len(text), MaxBytes)
	case !utf8.ValidString(text):
		return "", errors.New("it is not UTF-8")
	case strings.ContainsFunc(text, unicode.IsControl):
		return "", errors.New("remove the control characters, such as line breaks")
	}

	u, err := parser.Parse(text)
	if err != nil || (u.Scheme() != "http" && u.Scheme() != "https") || !validDNSName(u.Hostname()) {
		return "", errURL
	}
	if u.Username() != "" || u.Password() != "" {
		return "", errors.New("remove the user name and password before the @: they can disguise the host")
	}

	text = u.Href(false)
	if len(text) > MaxBytes {
		return "", fmt.Errorf("it has %d bytes after escaping, the maximum is %d", len(text), MaxBytes)
	}
	return text, nil
}

// Host returns the host and port of a canonical URL, normalized as by SplitHost. The port is empty if it is the scheme's default.
func Host(canonical string) (host, port string) {
	_, rest, _ := strings.Cut(canonical, "://")
	authority, _, _ := strings.Cut(rest, "/")
	return SplitHost(authority)
}

// SplitHost splits a Host header into host and port. The host is normalized: lower case, without brackets or trailing
// dots, and with an IPv4-mapped address converted to IPv4.
func SplitHost(authority string) (host, port string) {
	host = authority
	if i := strings.LastIndexByte(host, ':'); i > strings.LastIndexByte(host, ']') {
		host, port = host[:i], host[i+1:]
	}

	if strings.HasPrefix(host, "[") {
		if ip, err := netip.ParseAddr(strings.Trim(host, "[]")); err == nil {
			return ip.Unmap().String(), port
		}
	}
	return strings.ToLower(strings.TrimRight(host, ".")), port
}

// maxName is the maximum length of a name in the DNS.
const maxName = 253

// HostName validates a host name from user input and normalizes it as SplitHost does.
func HostName(text string) (string, error) {
	canonical, err := Canonical("http://" + text)
	host, _ := Host(canonical)
	if err != nil || strings.ContainsAny(text, `/\?#@:`) || strings.Trim(host, "abcdefghijklmnopqrstuvwxyz0123456789-_.") != "" {
		return "", errors.New("use a host name without scheme, port and path, such as go.example.com")
	}
	return host, nil
}

// IP parses a host, normalized by SplitHost, as an IP address, and reports whether it is one.
func IP(host string) (netip.Addr, bool) {
	if strings.TrimRight(host, "0123456789") == host && !strings.Contains(host, ":") {
		return netip.Addr{}, false // ParseAddr would allocate an error
	}
	ip, err := netip.ParseAddr(host)
	return ip, err == nil
}

// HasTrailingPunct reports whether a path ends in punctuation, white space or an invisible character, which may belong to
// the text around a pasted link.
func HasTrailingPunct(path string) bool {
	r, _ := utf8.DecodeLastRuneInString(path)
	return r != '_' && r != '-' && (unicode.In(r, unicode.Punct, unicode.White_Space, unicode.Cf) || r == '>' || r == '`')
}
