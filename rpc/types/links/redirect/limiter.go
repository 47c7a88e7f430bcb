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
	// evictionSample is the number of buckets among which the fullest is dropped to make room.
	evictionSample = 8
)

// limiter has a token bucket for each client. It is local to the node, so that an attack causes no writes in shards.
type limiter struct {
	interval  time.Duration // adds one token
	tolerance time.Duration // fills a bucket that has one token
	start     time.Time     // times are durations since start
	seed      maphash.Seed
	calm      atomic.Int64 // the time from which no bucket is empty

	mu      sync.RWMutex
	buckets map[client]bucket
}

// client identifies a bucket.
type client struct {
	network netip.Addr
	secret  string // the hash of the password that the client tries, if any
}

// clientOf treats an IPv6 network of 64 bits as one client, because a host can use any address in it.
func clientOf(addr netip.Addr, secret string) client {
	if addr.Is6() {
		addr = netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return client{addr, secret}
}

type bucket struct {
	full   time.Duration // the time at which it is full again
	recent [8]uint32     // hashes of the last codes that were charged
}

func newLimiter(burst int, interval time.Duration) *limiter {
	return &limiter{
		interval: interval, tolerance: time.Duration(burst-1) * interval, start: time.Now(), seed: maphash.MakeSeed(),
		buckets: make(map[client]bucket),
	}
}

// wait returns the time until a client has a token.
func (l *limiter) wait(c client, now time.Time) time.Duration {
	at := now.Sub(l.start)
	if int64(at) >= l.calm.Load() {
		return 0
	}

	l.mu.RLock()
	defer l.mu.RUnlock()
	return max(0, l.buckets[c].full-l.tolerance-at)
}

// take takes a token and returns 0, or returns the time until there is one.
func (l *limiter) take(c client, now time.Time) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()

	b := l.buckets[c]
	if wait := b.full - l.tolerance - now.Sub(l.start); wait > 0 {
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
		b.full -= l.interval
		l.buckets[c] = b
	}
}

// charge takes a token for a code, unless it is one of the client's last codes. The bucket can go into debt, so parallel
// requests gain nothing.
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

// deduct stores a bucket with one token less. The caller holds the mutex.
func (l *limiter) deduct(c client, b bucket, now time.Time) {
	b.full = max(b.full, now.Sub(l.start)) + l.interval
	l.buckets[c] = b
	l.calm.Store(max(l.calm.Load(), int64(b.full-l.tolerance)))
	if len(l.buckets) <= maxBuckets {
		return
	}

	var fullest client
	seen := 0
	for other, b := range l.buckets {
		if seen == 0 || b.full < l.buckets[fullest].full {
			fullest = other
		}
		if seen++; seen == evictionSample {
			break
		}
	}

	delete(l.buckets, fullest)
}
