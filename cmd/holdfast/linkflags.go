package main

import (
	"cmp"
	"errors"
	"net/netip"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
)

// A change may have to wait for --link-staleness, so the maximum is well below the timeout of requests.
const minStaleness, maxStaleness = 10 * time.Millisecond, 5 * time.Second

const minLinkCache = 1 << 20

// linkFlags are the settings of a node for short links.
type linkFlags struct{ serve.LinkOptions }

func (l *linkFlags) add(f *pflag.FlagSet) {
	f.Var((*networks)(&l.TrustedProxies), "trusted-proxies", "addresses or networks of the proxies whose X-Forwarded-For names the visitors of short links")
	f.DurationVar(&l.Staleness, "link-staleness", serve.DefaultLinkStaleness, "how long a node redirects from memory without an answer from the link's shard; the same on all nodes")
	f.Var((*byteSize)(&l.CacheBytes), "link-cache", "memory for visited short links, in addition to --memory (default half of --memory, at most 512MiB)")
	f.IntVar(&l.Misses, "link-misses", serve.DefaultLinkMisses, "unknown short codes that a visitor may ask for in a minute; 0 for unlimited")
	f.StringVar(&l.BlockList, "block-list", "", "file with hosts and networks to which no short link may lead; reloaded when it changes")
	f.StringVar(&l.GeoIP, "geoip", "", "MaxMind database (.mmdb) with the countries of visitors, for rules and statistics")
	f.DurationVar(&l.ClickRetention, "click-retention", clicks.DefaultRetention, "how long daily statistics of clicks are kept; totals stay")
}

func (l *linkFlags) check() error {
	switch {
	case l.Staleness < minStaleness || l.Staleness > maxStaleness:
		return cli.UsageErrorf("--link-staleness must be %v to %v", minStaleness, maxStaleness)
	case l.CacheBytes != 0 && l.CacheBytes < minLinkCache:
		return cli.UsageErrorf("--link-cache must be at least 1MiB")
	case l.Misses < 0:
		return cli.UsageErrorf("--link-misses must be 0 or more")
	case l.ClickRetention < 24*time.Hour:
		return cli.UsageErrorf("--click-retention must be at least 24h")
	}
	return nil
}

// options returns the settings for a node with the given --memory.
func (l *linkFlags) options(memory int) serve.LinkOptions {
	o := l.LinkOptions
	o.CacheBytes = cmp.Or(o.CacheBytes, min(memory/2, serve.DefaultLinkCache))
	o.Misses = cmp.Or(o.Misses, -1)
	return o
}

// networks is the value of a flag for IP addresses and networks, separated by commas.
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
