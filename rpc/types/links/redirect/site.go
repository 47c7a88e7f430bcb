// Package redirect serves the visitors of short links: redirects, previews, the password form and error pages.
package redirect

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/links/blocklist"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/password"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Parts are what a Site shares with the rest of the service. The caller closes them after the Site.
type Parts struct {
	Domains   *domains.Domains
	Passwords *password.Hasher
	Visitors  *visitor.Reader
	Clicks    *clicks.Recorder
}

// Site implements serve.Site.
type Site struct {
	parts     Parts
	node      serve.Node
	staleness time.Duration
	cache     *cache.Cache
	blocked   *blocklist.List
	listeners []endpoint
	forwarded func(*http.Request) string // nil without trusted proxies
	misses    *limiter                   // nil without a limit
	guesses   *limiter
	visits    *prometheus.CounterVec
	redirects prometheus.Counter // the most frequent label of visits
}

// Defaults of Options.
const (
	DefaultStaleness = time.Second
	DefaultMisses    = 120
	maxDefaultCache  = 512 << 20
)

// Options configure a Site.
type Options struct {
	// Staleness is how long a node redirects from memory without an answer from the link's shard.
	Staleness time.Duration
	// CacheBytes limits the memory for copies of links. 0 means half of the node's memory, up to 512 MiB.
	CacheBytes int
	// Misses is the number of unknown codes that a client may ask for in a minute. 0 means no limit.
	Misses int
	// BlockList is a file with the hosts to which no link may lead.
	BlockList string
}

// Open returns the site of a node. Close must be called to stop it.
func Open(env serve.Env, o Options, parts Parts) (*Site, error) {
	blocked, err := blocklist.Open(o.BlockList, env.Log)
	if err != nil {
		return nil, err
	}

	s := &Site{
		parts: parts, node: env.Node, staleness: o.Staleness, blocked: blocked,
		guesses: newLimiter(maxGuesses, guessInterval),
		visits: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_link_visits_total", Help: "Requests from visitors of short links, by result.",
		}, []string{"result"}),
	}

	s.redirects = s.visits.WithLabelValues("redirect")
	s.cache = cache.New(env.Node, s.staleness, cmp.Or(o.CacheBytes, min(env.Memory/2, maxDefaultCache), maxDefaultCache))
	if n := o.Misses; n > 0 {
		s.misses = newLimiter(n, time.Minute/time.Duration(n))
	}
	if len(env.Web.TrustedProxies) > 0 {
		s.forwarded = forwarded.XForwardedFor(env.Web.TrustedProxies...)
	}

	for _, addr := range env.Web.Addresses {
		s.listeners = append(s.listeners, endpointOf(addr))
	}

	env.Node.HandleGather(topicChanged, s.changed)
	return s, nil
}

// Close stops the work in the background.
func (s *Site) Close() {
	s.cache.Close()
	s.blocked.Close()
}

// HasHost implements serve.Site.
func (s *Site) HasHost(host string) bool {
	name, _ := target.SplitHost(host)
	return s.parts.Domains.Own(name) != nil
}

// Metrics returns the metrics of the site.
func (s *Site) Metrics() []prometheus.Collector {
	return []prometheus.Collector{
		s.visits,
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "holdfast_link_lookups_total", Help: "Links that were read from their shard for visitors.",
		}, func() float64 { return float64(s.cache.Lookups()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "holdfast_link_cache_bytes", Help: "Estimated size of the links in memory.",
		}, func() float64 { return float64(s.cache.Bytes()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "holdfast_link_block_list_failed", Help: "1 while the block list cannot be reloaded.",
		}, func() float64 {
			if s.blocked.Failed() {
				return 1
			}
			return 0
		}),
	}
}

const (
	// topicChanged announces a change. The request is the number of the shard, and the first and the last slot of
	// the change. Only the slots are read, because nodes learn of a split at different times.
	topicChanged = "links/changed"
	// confirmTimeout is how long a node may take to confirm a change.
	confirmTimeout = time.Second
)

// Spread must be called after a change in some slots of a shard. It returns when no live node uses an older copy of a link.
// If a node does not confirm that, Spread waits until the node's copies have expired. It does so even if ctx ends, because
// the caller is about to report success.
func (s *Site) Spread(ctx context.Context, slots fsm.Slots) {
	expired := time.Now().Add(s.staleness)
	ctx = context.WithoutCancel(ctx)
	confirm, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	shard, err := serve.ShardAt(s.node, slots.First)
	request := binary.BigEndian.AppendUint32(nil, shard)

	request = binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(request, slots.First), slots.Last)
	if err != nil || !s.node.Broadcast(confirm, topicChanged, request) {
		_ = sleep.For(ctx, time.Until(expired)) // ctx never ends
	}
}

// changed answers Spread. It commits pending clicks, because they count towards a limit that the change may have set.
func (s *Site) changed(request []byte) ([]byte, error) {
	if len(request) != 8 {
		return nil, errors.New("the request does not name a shard and slots")
	}

	slots := fsm.Slots{First: binary.BigEndian.Uint16(request[4:]), Last: binary.BigEndian.Uint16(request[6:])}
	s.cache.Invalidate(slots)
	ctx, cancel := context.WithTimeout(context.Background(), confirmTimeout)
	defer cancel()
	return nil, s.parts.Clicks.Flush(ctx, slots)
}
