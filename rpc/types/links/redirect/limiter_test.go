package redirect

import (
	"net/netip"
	"testing"
	"time"
)

func TestLimiterEvictionKeepsThrottledClient(t *testing.T) {
	l := newLimiter(2, time.Minute)
	attacker := client{passwordHash: "hash"}
	l.take(attacker, l.start)
	l.take(attacker, l.start)

	addr := netip.IPv4Unspecified()
	for range maxBuckets + 10_000 {
		addr = addr.Next()
		l.take(clientOf(addr, ""), l.start)
	}

	if n, wait := len(l.buckets), l.wait(attacker, l.start); n != maxBuckets || wait != time.Minute {
		t.Errorf("got %d buckets and a wait of %v, want %d and 1m", n, wait, maxBuckets)
	}
}
