// Package redirect serves the visitors of short links: redirects, previews, the password form and error pages.
//
// # A redirect
//
// Site.Serve applies the rate limit on unknown codes, picks the domain by the Host header, and finds the link in package
// cache. It then checks the link's state, password and rules, redirects, and queues the click with package clicks. On a
// cache hit, none of this waits for another node. The exception is a link with a click limit: its shard must count the
// click before the visitor is redirected, which makes the limit exact.
//
// # Consistency
//
// Redirects have bounded staleness (Options.Staleness). In addition, the API calls Site.Invalidate before it acknowledges a
// change, which invalidates the caches of all live nodes. Only a node that is considered dead can still serve the old
// link after that, until the staleness bound expires. Invalidations specify slot ranges instead of shard ids, so they work during a
// split.
//
// # Concurrency
//
// A Site is immutable after Open, and a visit belongs to the goroutine of its request. Each limiter has its own mutex,
// under which no other lock is taken. The only background goroutines are those of the cache and the block list; Close
// stops them.
//
// Start with visit.go. targets.go chooses and checks the target, pages.go writes responses, limiter.go has the rate
// limiter, and site.go has the setup and the invalidation.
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

// Parts holds the components that a Site shares with the rest of the service. The caller closes them after the Site.
type Parts struct {
	Domains   *domains.Domains
	Passwords *password.Hasher
	Visitors  *visitor.Classifier
	Clicks    *clicks.Recorder
}

// Site is the HTTP handler for visitors. It implements serve.Site and is safe for concurrent use.
type Site struct {
	parts           Parts
	node            serve.Node
	staleness       time.Duration
	cache           *cache.Cache
	blocked         *blocklist.List
	listeners       []endpoint                 // the node's own addresses, to detect redirect loops
	forwarded       func(*http.Request) string // returns the client's address; nil without trusted proxies
	missLimiter     *limiter                   // limits requests for unknown codes; nil if unlimited
	passwordLimiter *limiter                   // limits wrong passwords
	visits          *prometheus.CounterVec
	redirects       prometheus.Counter // visits with result="redirect", resolved once for the hot path
}

// Defaults of Options.
const (
	DefaultStaleness = time.Second
	DefaultMisses    = 120
	maxDefaultCache  = 512 << 20
)

// Options configure a Site.
type Options struct {
	// Staleness is how long a node may redirect from its cache without a confirmation from the link's shard.
	Staleness time.Duration
	// CacheBytes limits the size of the cache. 0 means half of the node's memory, up to 512 MiB.
	CacheBytes int
	// Misses is the number of unknown codes that a client may request per minute. 0 means no limit.
	Misses int
	// BlockList is the path of a file that lists forbidden target hosts, or empty.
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
		passwordLimiter: newLimiter(maxGuesses, guessInterval),
	}

	s.cache = cache.New(env.Node, s.staleness, cmp.Or(o.CacheBytes, min(env.Memory/2, maxDefaultCache), maxDefaultCache))
	if n := o.Misses; n > 0 {
		s.missLimiter = newLimiter(n, time.Minute/time.Duration(n))
	}
	if len(env.Web.TrustedProxies) > 0 {
		s.forwarded = forwarded.XForwardedFor(env.Web.TrustedProxies...)
	}

	for _, addr := range env.Web.Addresses {
		s.listeners = append(s.listeners, endpointOf(addr))
	}

	s.registerMetrics(env)
	env.Node.HandleGather(topicChanged, s.handleInvalidate)
	return s, nil
}

// Close stops the background goroutines.
func (s *Site) Close() {
	s.cache.Close()
	s.blocked.Close()
}

// HasHost implements serve.Site.
func (s *Site) HasHost(host string) bool {
	name, _ := target.SplitHost(host)
	return s.parts.Domains.Verified(name) != nil
}

func (s *Site) registerMetrics(env serve.Env) {
	s.visits = env.NewCounterVec("holdfast_link_visits_total", "Requests from visitors of short links, by result.", "result")
	s.redirects = s.visits.WithLabelValues("redirect")

	env.Register(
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
	)
}

const (
	// topicChanged is the broadcast that announces a change. Its payload is big-endian: the shard id (4 bytes), and the first
	// and last affected slot (2 bytes each). Receivers use only the slots, because nodes learn of a split at different times.
	topicChanged = "links/changed"
	// confirmTimeout is how long a node may take to acknowledge the broadcast.
	confirmTimeout = time.Second
)

// Invalidate invalidates cached links in the given slots on all live nodes, and must be called after every change. If a node
// does not acknowledge the broadcast, Invalidate waits until that node's cached links have expired. It waits even if ctx is
// canceled, because the caller is about to report success.
func (s *Site) Invalidate(ctx context.Context, slots fsm.SlotRange) {
	cachesExpireAt := time.Now().Add(s.staleness)
	ctx = context.WithoutCancel(ctx)
	confirmCtx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	shard, err := serve.ShardAt(s.node, slots.First)
	request := binary.BigEndian.AppendUint32(nil, shard)
	request = binary.BigEndian.AppendUint16(request, slots.First)
	request = binary.BigEndian.AppendUint16(request, slots.Last)

	confirmed := err == nil && s.node.Broadcast(confirmCtx, topicChanged, request)
	if !confirmed {
		_ = sleep.For(ctx, time.Until(cachesExpireAt)) // ctx cannot be canceled
	}
}

// handleInvalidate handles the broadcast from Invalidate. Besides invalidating the cache, it commits pending clicks, because
// they count towards a click limit that the change may have set.
func (s *Site) handleInvalidate(request []byte) ([]byte, error) {
	if len(request) != 8 {
		return nil, errors.New("the request does not name a shard and slots")
	}

	slots := fsm.SlotRange{First: binary.BigEndian.Uint16(request[4:]), Last: binary.BigEndian.Uint16(request[6:])}
	s.cache.Invalidate(slots)

	ctx, cancel := context.WithTimeout(context.Background(), confirmTimeout)
	defer cancel()
	return nil, s.parts.Clicks.Flush(ctx, slots)
}
