package webhook

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/net/idna"
)

const (
	maxURLBytes = 1024
	// proxyLookupTimeout is short, because a node behind a proxy may be unable to resolve external names.
	proxyLookupTimeout = time.Second
)

var errForbidden = errors.New("url must not lead to a link-local address or a cloud metadata service")

// metadataHosts are the cloud metadata services whose addresses are not link-local, and the names of others.
var metadataHosts = []string{
	"fd00:ec2::254", "fd00:ec2::23", "fd20:ce::254", "fd00:c1::a9fe:a9fe", "100.100.100.200", "168.63.129.16", "192.0.0.192",
	"metadata.google.internal", "metadata.goog",
}

// ipv4Embeddings has the IPv6 networks whose addresses contain an IPv4 address, and the bytes at which that can start. The offsets do
// not count byte 8, which RFC 6052 reserves.
var ipv4Embeddings = map[netip.Prefix][]int{
	netip.MustParsePrefix("64:ff9b::/96"):   {11},          // NAT64
	netip.MustParsePrefix("64:ff9b:1::/48"): {6, 7, 8, 11}, // local NAT64, with a prefix of 48, 56, 64 or 96 bits
	netip.MustParsePrefix("2002::/16"):      {2},           // 6to4
	netip.MustParsePrefix("::/96"):          {11},          // IPv4-compatible
}

// numericHost matches the hosts that resolvers and proxies may read as an IPv4 address, such as 0xa9fea9fe.
var numericHost = regexp.MustCompile(`^((\d+|0x[0-9a-f]*)(\.|$)){1,4}$`)

// CheckURL returns an error if target is not a valid URL, or if nodes must not call it.
func CheckURL(target string) error {
	u, err := ParseURL(target)
	if err != nil {
		return err
	}
	return checkHost(u.Hostname())
}

// ParseURL parses an http or https URL. Unlike CheckURL it accepts any host, so it suits URLs that are already stored.
func ParseURL(target string) (*url.URL, error) {
	u, err := url.Parse(target)
	switch {
	case len(target) > maxURLBytes:
		return nil, fmt.Errorf("url has %d bytes, the maximum is %d", len(target), maxURLBytes)
	case err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Hostname() == "":
		return nil, errors.New("url must be an http or https URL")
	case u.User != nil || u.Fragment != "":
		return nil, errors.New("url must not have a user, a password or a fragment")
	case strings.Contains(u.RawQuery, " "): // net/http would send it unescaped
		return nil, errors.New("url has a space in its query: write it as %20")
	case u.Port() != "":
		if port, err := strconv.ParseUint(u.Port(), 10, 16); err != nil || port == 0 {
			return nil, errors.New("the port of url must be 1 to 65535")
		}
	}

	return u, nil
}

// checkHost limits server-side request forgery (SSRF): it rejects the names and addresses at which a machine finds its cloud
// credentials. Private and loopback addresses are allowed, because most receivers are internal services and only admins configure them.
func checkHost(host string) error {
	host = strings.TrimSuffix(strings.ToLower(asciiHost(host)), ".")
	addr, err := netip.ParseAddr(host)
	if err != nil && numericHost.MatchString(host) {
		return errors.New("an IPv4 address in url must be four decimal numbers")
	}

	if err == nil {
		addr = addr.Unmap().WithZone("")
		host = addr.String()
	}

	if addr.IsLinkLocalUnicast() || slices.Contains(metadataHosts, host) {
		return errForbidden
	}

	for network, offsets := range ipv4Embeddings {
		for _, offset := range offsets {
			if network.Contains(addr) && checkHost(embeddedIPv4(addr, offset).String()) != nil {
				return errForbidden
			}
		}
	}
	return nil
}

func embeddedIPv4(addr netip.Addr, offset int) netip.Addr {
	return netip.AddrFrom4([4]byte(slices.Delete(addr.AsSlice(), 8, 9)[offset:]))
}

// asciiHost returns the host to which net/http connects. Its IDNA mapping turns full-width digits into ASCII digits, for example.
func asciiHost(host string) string {
	if mapped, err := idna.Lookup.ToASCII(host); err == nil {
		return mapped
	}
	return host
}

// checkDial is a net.Dialer's Control function. It sees the resolved address, so DNS rebinding cannot evade it.
func checkDial(_, address string, _ syscall.RawConn) error {
	host, _, _ := net.SplitHostPort(address) // the dialer has validated it
	return checkHost(host)
}

// checkedProxy is like http.ProxyFromEnvironment. If there is a proxy, checkDial never sees the receiver's addresses, so they are
// checked here. A name that only the proxy can resolve is left to the proxy's own rules.
func checkedProxy(req *http.Request) (*url.URL, error) {
	proxy, err := http.ProxyFromEnvironment(req)
	if proxy == nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(req.Context(), proxyLookupTimeout)
	defer cancel()

	addrs, _ := net.DefaultResolver.LookupHost(ctx, asciiHost(req.URL.Hostname()))
	if slices.ContainsFunc(addrs, func(addr string) bool { return checkHost(addr) != nil }) {
		return nil, errForbidden
	}
	return proxy, nil
}
