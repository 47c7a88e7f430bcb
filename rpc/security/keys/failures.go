package keys

import (
	"hash/maphash"
	"net/netip"
	"sync"
	"time"
)

// An address may fail failureBurst times at once, and then once in each failureInterval.
const (
	failureBurst    = 60
	failureInterval = time.Second
)

// failures has token buckets for failed logins. Addresses with the same hash share one, which is harmless: valid
// credentials need no token.
type failures struct {
	start time.Time
	seed  maphash.Seed

	mu   sync.Mutex
	full [1 << 14]time.Duration // when each bucket is full again, since start
}

func newFailures() *failures { return &failures{start: time.Now(), seed: maphash.MakeSeed()} }

// bucket treats an IPv6 network of 64 bits as one address, because a host can use all of it.
func (f *failures) bucket(addr netip.Addr) *time.Duration {
	if addr = addr.Unmap(); addr.Is6() {
		addr = netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return &f.full[maphash.Comparable(f.seed, addr.As16())%uint64(len(f.full))]
}

func (f *failures) exceeded(addr netip.Addr) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return *f.bucket(addr)-time.Since(f.start) > (failureBurst-1)*failureInterval
}

func (f *failures) add(addr netip.Addr) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Since(f.start)
	full := f.bucket(addr)
	*full = min(max(*full, now)+failureInterval, now+failureBurst*failureInterval)
}
