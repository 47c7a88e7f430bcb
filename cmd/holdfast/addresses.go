package main

import (
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"syscall"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

type address struct{ flag, addr string }

// addresses returns the addresses that the node publishes.
func (c *serverConfig) addresses() []address {
	return []address{{"grpc", c.grpc}, {"http", c.http}, {"peer", c.peer}, {"gossip", c.gossip}}
}

// listeners returns the listeners of all data types, including those that are disabled because they have no address.
func (c *serverConfig) listeners() (list []serve.Listener) {
	for _, o := range c.types {
		list = append(list, o.Listeners()...)
	}
	c.tls.addACME(list)
	return list
}

// checkAddresses returns an error for invalid or conflicting addresses.
func (c *serverConfig) checkAddresses() error {
	list := c.addresses()
	for _, l := range c.listeners() {
		if l.Addr != "" {
			list = append(list, address{l.Name, l.Addr})
		}
	}

	for i, a := range list {
		if err := checkPort(a); err != nil {
			return err
		}

		for _, b := range list[:i] {
			if overlap(a.addr, b.addr) {
				return cli.UsageErrorf("--%s %s and --%s %s use the same port: choose different ports", b.flag, b.addr, a.flag, a.addr)
			}
		}
	}

	// Reject a --join list that contains only this node. Compare the host as well as the port, because other machines may use the
	// same gossip port.
	selfJoins := 0
	for _, addr := range c.join {
		if err := checkPort(address{"join", addr}); err != nil {
			return err
		}

		host, _, _ := net.SplitHostPort(addr)
		isLocal := addr == c.gossip || host == c.advertise || isWildcard(host) || !exposed(addr)
		if isLocal && overlap(addr, c.gossip) {
			selfJoins++
		}
	}

	if selfJoins > 0 && selfJoins == len(c.join) {
		return cli.UsageErrorf("--join %s is this node's own --gossip address: use the gossip address of another node", strings.Join(c.join, ","))
	}

	for _, name := range c.hosts {
		if name == "" || (strings.ContainsAny(name, ":/@* ") && net.ParseIP(name) == nil) {
			return cli.UsageErrorf("--host %q: use a host name without scheme and port, for example db.example.com", name)
		}
	}
	return checkOrigins(c.origins)
}

// checkOrigins rejects origins that a browser would never send.
func checkOrigins(origins []string) error {
	for _, origin := range origins {
		scheme, host, _ := strings.Cut(origin, "://")
		if origin != "*" && (scheme == "" || host == "" || strings.ContainsAny(host, "/?#@* ") || origin != strings.ToLower(origin)) {
			return cli.UsageErrorf("--ofrep-origins %q: use * or a scheme and host in lower case, without a path, for example https://app.example.com", origin)
		}
	}
	return nil
}

func checkPort(a address) error {
	_, port, err := net.SplitHostPort(a.addr)
	if err != nil {
		return cli.UsageErrorf("--%s %q: use HOST:PORT", a.flag, a.addr)
	}

	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return cli.UsageErrorf("--%s %q: the port must be a number from 0 to 65535", a.flag, a.addr)
	}
	return nil
}

// overlap reports whether listeners on the two addresses would conflict.
func overlap(a, b string) bool {
	hostA, portA, _ := net.SplitHostPort(a)
	hostB, portB, _ := net.SplitHostPort(b)
	normalize := func(host string) string { return strings.Replace(host, "localhost", "127.0.0.1", 1) }
	return portA == portB && portA != "0" && (normalize(hostA) == normalize(hostB) || isWildcard(hostA) || isWildcard(hostB))
}

// startError translates common startup errors into messages that name the relevant flag and suggest a fix.
func (c *serverConfig) startError(err error) error {
	if strings.Contains(err.Error(), "resource temporarily unavailable") || strings.Contains(err.Error(), "lock held") {
		return fmt.Errorf("data directory %s is in use by another process: stop that process or choose another --data: %w", c.data, err)
	}

	var a address
	var listen *process.ListenError
	switch {
	case errors.As(err, &listen):
		a = address{listen.Name, listen.Addr}
	case strings.Contains(err.Error(), "start gossip"):
		a = address{"gossip", c.gossip}
	default:
		return err
	}

	var dns *net.DNSError
	switch text := err.Error(); { // match on the text, because errors from the gossip library are untyped
	case strings.Contains(text, syscall.EADDRINUSE.Error()):
		return fmt.Errorf("--%s %s: the address is already in use: stop it or choose another port (0 for any free one)", a.flag, a.addr)
	case strings.Contains(text, syscall.EADDRNOTAVAIL.Error()):
		return cli.UsageErrorf("--%s %s: this machine has no such address", a.flag, a.addr)
	case strings.Contains(text, syscall.EACCES.Error()):
		return fmt.Errorf("--%s %s: permission denied: choose a port above 1023 or run as a privileged user", a.flag, a.addr)
	case errors.As(err, &dns):
		return cli.UsageErrorf("--%s %s: %w", a.flag, a.addr, dns)
	}

	return err
}
