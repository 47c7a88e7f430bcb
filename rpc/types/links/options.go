package links

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/redirect"
)

// Bounds of --link-staleness. A change to a link may have to wait that long for caches to expire, so the maximum is well below the
// request timeout.
const minStaleness, maxStaleness = 10 * time.Millisecond, 5 * time.Second

const minCacheBytes = 1 << 20

// Options are a node's settings for short links.
type Options struct {
	redirect.Options
	// ClickRetention is how long detailed statistics are kept.
	ClickRetention time.Duration
	// Addr is the address of the public listener, or empty.
	Addr string

	certificates serve.CertificateFlags
}

// NewOptions returns the defaults.
func NewOptions() *Options {
	return &Options{
		Options:        redirect.Options{Staleness: redirect.DefaultStaleness, Misses: redirect.DefaultMisses},
		ClickRetention: clicks.DefaultRetention,
	}
}

// AddFlags implements serve.Options.
func (o *Options) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Addr, "redirect", "", "public address that serves short links and nothing else, such as :8080")
	o.certificates.Add(f, "redirect")
	f.DurationVar(&o.Staleness, "link-staleness", o.Staleness, "how long a node redirects from memory without a response from the link's shard; the same on all nodes")
	serve.MarkClusterWide(f, "link-staleness")
	f.Var((*bytesize.Size)(&o.CacheBytes), "link-cache", "memory for visited short links, in addition to --memory (default half of --memory, at most 512MiB)")
	f.IntVar(&o.Misses, "link-misses", o.Misses, "unknown short codes that a visitor may ask for in a minute; 0 for unlimited")
	f.StringVar(&o.BlockList, "block-list", "", "file with hosts and networks to which no short link may lead; reloaded when it changes")
	f.DurationVar(&o.ClickRetention, "click-retention", o.ClickRetention, "how long daily statistics of clicks are kept; totals stay")
}

// Check implements serve.Options.
func (o *Options) Check() error {
	switch {
	case o.Staleness < minStaleness || o.Staleness > maxStaleness:
		return fmt.Errorf("--link-staleness must be %v to %v", minStaleness, maxStaleness)
	case o.CacheBytes != 0 && o.CacheBytes < minCacheBytes:
		return errors.New("--link-cache must be at least 1MiB")
	case o.Misses < 0:
		return errors.New("--link-misses must be 0 or more")
	case o.ClickRetention < 24*time.Hour:
		return errors.New("--click-retention must be at least 24h")
	}
	return o.certificates.Check()
}

// Listeners implements serve.Options.
func (o *Options) Listeners() []serve.Listener {
	port := &serve.PublicPort{Certificates: o.certificates.Pairs()}
	return []serve.Listener{{Name: "redirect", Addr: o.Addr, Public: port}}
}
