package main

import (
	"errors"
	"net/netip"
	"strings"
)

// networks is a pflag.Value for a comma-separated list of IP addresses and CIDR ranges.
type networks []netip.Prefix

// String implements pflag.Value.
func (n *networks) String() string {
	var list []string
	for _, p := range *n {
		list = append(list, p.String())
	}
	return strings.Join(list, ",")
}

// Set implements pflag.Value.
func (n *networks) Set(text string) error {
	for item := range strings.FieldsSeq(strings.ReplaceAll(text, ",", " ")) {
		if a, err := netip.ParseAddr(item); err == nil {
			*n = append(*n, netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen()))
		} else if p, err := netip.ParsePrefix(item); err == nil {
			*n = append(*n, p)
		} else {
			return errors.New("use IP addresses or networks, such as 127.0.0.1,10.0.0.0/8")
		}
	}
	return nil
}

// Type implements pflag.Value.
func (*networks) Type() string { return "networks" }
