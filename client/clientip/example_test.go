package clientip_test

import (
	"fmt"
	"net/http"
	"net/netip"

	"github.com/holdfastdb/holdfast/client/clientip"
)

func Example() {
	ipOf := clientip.XForwardedFor(netip.MustParsePrefix("10.0.0.0/8"))

	// The client has spoofed the first address, and a trusted proxy has added the second.
	r := &http.Request{RemoteAddr: "10.0.0.1:4711", Header: http.Header{"X-Forwarded-For": {"192.0.2.1, 203.0.113.7"}}}
	fmt.Println(ipOf(r))
	// Output: 203.0.113.7
}

// All addresses of an IPv6 network count as one client.
func ExampleNetwork() {
	fmt.Println(clientip.Network("2001:db8:1:2:3:4:5:6", 64))
	fmt.Println(clientip.Network("203.0.113.7", 64))
	// Output:
	// 2001:db8:1:2::
	// 203.0.113.7
}
