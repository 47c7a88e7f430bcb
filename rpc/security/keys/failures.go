package keys

import (
	"hash/maphash"
	"net/netip"
	"sync"
	"time"
)

// An address is allowed a burst of failureBurst failed logins, and then one per failureInterval.
const (
	failureBurst    = 60
	failureInterval = time.Second
)

// failureLimiter rate-limits failed logins with a token bucket per address. Addresses with the same hash share a bucket, which is
// harmless because valid credentials consume no tokens.
type failureLimiter struct {
	start time.Time
	seed  maphash.Seed

	mu     sync.Mutex
	fullAt [1 << 14]time.Duration // when each bucket is full again, relative to start
}

func newFailureLimiter() *failureLimiter {
	return &failureLimiter{start: time.Now(), seed: maphash.MakeSeed()}
}

// bucket returns the bucket for addr. An IPv6 /64 network counts as one address, because a single host can use all of it.
func (f *failureLimiter) bucket(addr netip.Addr) *time.Duration {
	if addr = addr.Unmap(); addr.Is6() {
		addr = netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return &f.fullAt[maphash.Comparable(f.seed, addr.As16())%uint64(len(f.fullAt))]
}

func (f *failureLimiter) exceeded(addr netip.Addr) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return *f.bucket(addr)-time.Since(f.start) > (failureBurst-1)*failureInterval
}

func (f *failureLimiter) add(addr netip.Addr) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Since(f.start)
	fullAt := f.bucket(addr)
	*fullAt = min(max(*fullAt, now)+failureInterval, now+failureBurst*failureInterval)
}
