package redirect

import (
	"hash/maphash"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
)

const (
	maxBuckets = 1 << 16
	// evictionSample is the number of buckets that an eviction samples. The one with the most tokens left is evicted.
	evictionSample = 8
)

// limiter keeps a token bucket for each client. As in GCRA, a bucket is stored as the time at which it is full again. The
// limiter is local to the node, so that an attack causes no writes in shards.
type limiter struct {
	interval       time.Duration // time to refill one token
	tolerance      time.Duration // time to refill all tokens but one
	start          time.Time     // times are durations since start
	seed           maphash.Seed
	throttledUntil atomic.Int64 // after this time no client is throttled, so limiter.wait can skip the lock

	mu      sync.RWMutex // guards buckets
	buckets map[client]bucket
}

// client identifies a bucket.
type client struct {
	network      netip.Addr
	passwordHash string // for password attempts, the link's password hash; otherwise empty
}

// clientOf treats an IPv6 /64 network as one client, because a host can use any address in it.
func clientOf(addr netip.Addr, secret string) client {
	if addr.Is6() {
		addr = netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return client{addr, secret}
}

type bucket struct {
	fullAt time.Duration // when the bucket is full again
	recent [8]uint32     // hashes of the unknown codes that most recently cost a token; see charge
}

func newLimiter(burst int, interval time.Duration) *limiter {
	return &limiter{
		interval: interval, tolerance: time.Duration(burst-1) * interval, start: time.Now(), seed: maphash.MakeSeed(),
		buckets: make(map[client]bucket),
	}
}

// wait returns how long a client must wait for a token, or 0 if one is available. It takes no token.
func (l *limiter) wait(c client, now time.Time) time.Duration {
	at := now.Sub(l.start)
	if int64(at) >= l.throttledUntil.Load() {
		return 0
	}

	l.mu.RLock()
	defer l.mu.RUnlock()
	return max(0, l.buckets[c].fullAt-l.tolerance-at)
}

// take takes a token and returns 0. If none is available, it returns the time until the next one.
func (l *limiter) take(c client, now time.Time) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()

	b := l.buckets[c]
	if wait := b.fullAt - l.tolerance - now.Sub(l.start); wait > 0 {
		return wait
	}

	l.deduct(c, b, now)
	return 0
}

// refund undoes take.
func (l *limiter) refund(c client) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if b, ok := l.buckets[c]; ok {
		b.fullAt -= l.interval
		l.buckets[c] = b
	}
}

// charge takes a token for an unknown code, unless the client requested the same code recently. The bucket can go into
// debt, so sending requests in parallel does not evade the limit.
func (l *limiter) charge(c client, code cache.Key, now time.Time) {
	hash := uint32(maphash.Comparable(l.seed, code))
	l.mu.Lock()
	defer l.mu.Unlock()

	if b := l.buckets[c]; !slices.Contains(b.recent[:], hash) {
		copy(b.recent[1:], b.recent[:])
		b.recent[0] = hash
		l.deduct(c, b, now)
	}
}

// deduct removes one token from b and stores it, evicting a bucket if there are too many. The caller must hold mu.
func (l *limiter) deduct(c client, b bucket, now time.Time) {
	b.fullAt = max(b.fullAt, now.Sub(l.start)) + l.interval
	l.buckets[c] = b
	l.throttledUntil.Store(max(l.throttledUntil.Load(), int64(b.fullAt-l.tolerance)))
	if len(l.buckets) <= maxBuckets {
		return
	}

	var fullest client
	seen := 0
	for other, b := range l.buckets {
		if seen == 0 || b.fullAt < l.buckets[fullest].fullAt {
			fullest = other
		}
		seen++
		if seen == evictionSample {
			break
		}
	}

	delete(l.buckets, fullest)
}
