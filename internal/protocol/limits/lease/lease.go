// Package lease makes rate-limit decisions locally, using tokens leased from the shard. This avoids a round trip to the shard per
// request. The SDK uses it, and so do nodes on behalf of REST and gRPC clients.
//
// The shard deducts the tokens of a lease when it grants the lease, so all holders together never exceed the limit. A
// holder starts the lease's TTL when it sends the request, earlier than the shard does, so the lease always expires at the
// holder first.
//
// A Table is striped by key, and each stripe has a mutex that guards its buckets. No code holds two of these mutexes, or
// holds one during a network call. The table owns one goroutine that returns idle leases, and at most one in-flight lease
// request per key (singleflight), on which all callers for that key wait. Close stops them all.
package lease

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Request asks the shard to lease Want tokens for the duration TTL, and releases the leases listed in Returns.
type Request struct {
	Want    uint32
	TTL     time.Duration
	Returns []Return
}

// Return gives a lease back to the shard, which refunds its Unused tokens.
type Return struct {
	ID     uint64
	Unused uint32
}

// Grant is the response to a Request.
type Grant struct {
	ID      uint64
	Granted uint32
	// TTL is the duration of the lease, counted from when the request was sent.
	TTL time.Duration
	// Leasable is false if the limits cannot be leased, in which case every check must be sent to the shard.
	Leasable bool
	// RetryAfter is the time after which tokens may be available again, if none were granted.
	RetryAfter time.Duration
	// Fallback says how to decide while the cluster cannot be reached.
	Fallback Fallback
}

// Mode says how to decide while the cluster cannot be reached.
type Mode uint8

// Fallback modes, which correspond to a policy's on_unavailable setting.
const (
	Unknown Mode = iota // return an error
	Allow
	Deny
	Local // apply the last known rate locally
)

// Fallback describes how to decide during an outage. Rate, Window and Burst configure the token bucket of mode Local.
type Fallback struct {
	Mode   Mode
	Rate   uint32
	Window time.Duration
	Burst  uint32
}

// RequestFunc sends a lease request for a key to the cluster.
type RequestFunc[K comparable] func(ctx context.Context, key K, req Request) (Grant, error)

// ErrNotLeasable is returned for keys whose limits cannot be leased.
var ErrNotLeasable = errors.New("lease: these limits cannot be leased")

// Decision is the result of Take.
type Decision struct {
	Allowed bool
	// Remaining is the number of leased tokens that are left. The limit itself may have more.
	Remaining uint32
	// RetryAfter is the time after which a denied request may succeed.
	RetryAfter time.Duration
	// Fallback is true if the cluster could not be reached.
	Fallback bool
}

const (
	// DefaultTTL is the duration of leases. It is short, so that an idle holder does not tie up tokens.
	DefaultTTL = time.Second
	// clockDriftMargin is how long before the end of a lease the holder stops using it, to allow for clock drift.
	clockDriftMargin = 10 * time.Millisecond
	// minWant and maxWant are the minimum and maximum number of tokens to request. The first request is for minWant.
	minWant = 16
	maxWant = 1 << 20
	// maxDenialTTL caps how long a denial is cached. The shard is then asked again, because other holders may have returned
	// tokens.
	maxDenialTTL = 100 * time.Millisecond
	// notLeasableTTL is how long the table remembers that a key cannot be leased before it asks the shard again.
	notLeasableTTL = 30 * time.Second
	// failureBackoff is the backoff after a failed request.
	failureBackoff = 250 * time.Millisecond
	requestTimeout = 2 * time.Second
	// idleKeyTTL is how long the table caches an unused key's fallback and whether the key can be leased. Beyond maxKeys,
	// unused keys are evicted without waiting.
	idleKeyTTL = 10 * time.Minute
	maxKeys    = 1 << 14 // limited because each sweep visits all keys
	numStripes = 64
)

// Table holds the leases of many keys. Its methods are safe for concurrent use.
type Table[K comparable] struct {
	requestLease RequestFunc[K]
	hash         func(K) uint64
	ttl          time.Duration

	stripes  [numStripes]stripe[K]
	keyAdded sleep.Wakeup // signals that a key was added
	closeCtx context.Context
	cancel   context.CancelFunc
	wg       sync.WaitGroup
	sweepMu  sync.Mutex // held during a sweep, so that Flush also waits for the leases that sweepLoop is giving back
}

type stripe[K comparable] struct {
	mu      sync.Mutex
	buckets map[K]*bucket
}

// bucket holds the leases of one key. It is guarded by the mutex of its stripe.
type bucket struct {
	grants           []grant   // sorted by expiry
	deniedUntil      time.Time // until then, requests that the leases cannot cover are denied locally
	retryAt          time.Time // when tokens may be available again, according to the shard
	notLeasableUntil time.Time // until then, the key is known not to be leasable
	backoffUntil     time.Time // until then, no request is sent, because the last one failed
	fallback         Fallback
	// local enforces the fallback rate in mode Local.
	local localBucket
	err   error // error of the last failed request

	lastUsed      time.Time     // last call of take
	inFlight      chan struct{} // closed when the in-flight request completes; nil if there is none
	idle          bool          // no call of take since the last sweep
	taken         uint64        // tokens taken since the last request
	lastRequestAt time.Time     // time of the last request
	want          uint32        // size of the last request
}

// grant is a lease that the table holds.
type grant struct {
	id        uint64
	left      uint32
	expiresAt time.Time
}

// New returns a table. hash distributes the keys over the lock stripes. Close must be called to stop it.
func New[K comparable](requestLease RequestFunc[K], hash func(K) uint64) *Table[K] {
	t := &Table[K]{requestLease: requestLease, hash: hash, ttl: DefaultTTL, keyAdded: sleep.NewWakeup()}
	for i := range t.stripes {
		t.stripes[i].buckets = make(map[K]*bucket)
	}

	t.closeCtx, t.cancel = context.WithCancel(context.Background())
	t.wg.Go(t.sweepLoop)
	return t
}

// Take allows or denies a request for weight tokens of a key. If too few leased tokens are left, it first requests a new lease.
func (t *Table[K]) Take(ctx context.Context, key K, weight uint32) (Decision, error) {
	s := &t.stripes[t.hash(key)%numStripes]
	for {
		now := time.Now()
		s.mu.Lock()
		b := t.bucket(s, key, now)
		d, err, done := b.take(now, weight)
		served := done && err == nil && d.Allowed
		if b.inFlight == nil && b.needsRefill(now, served) {
			t.refill(s, b, key, weight, now)
		}

		inFlight := b.inFlight
		s.mu.Unlock()

		if done {
			return d, err
		}
		if inFlight == nil {
			return Decision{}, ErrNotLeasable
		}

		select {
		case <-inFlight:
		case <-ctx.Done():
			return Decision{}, ctx.Err()
		case <-t.closeCtx.Done():
			return Decision{}, context.Canceled
		}
	}
}

// TryTake is like Take but never blocks. ok is false if it cannot decide locally, for example because the key has no lease
// yet. Like Take, it requests a lease in the background when needed.
func (t *Table[K]) TryTake(key K, weight uint32) (d Decision, ok bool) {
	s := &t.stripes[t.hash(key)%numStripes]
	now := time.Now()

	s.mu.Lock()
	defer s.mu.Unlock()

	b := t.bucket(s, key, now)
	d, err, done := b.take(now, weight)
	served := done && err == nil && d.Allowed
	if b.inFlight == nil && b.needsRefill(now, served) {
		t.refill(s, b, key, weight, now)
	}
	return d, done && err == nil
}

// TakeFallback allows or denies a request according to the key's last known Fallback, and returns false if there is none. Callers use it
// for keys that cannot be leased, after their own check has failed to reach the cluster.
func (t *Table[K]) TakeFallback(key K, weight uint32) (Decision, bool) {
	s := &t.stripes[t.hash(key)%numStripes]
	s.mu.Lock()
	defer s.mu.Unlock()

	b := s.buckets[key]
	if b == nil || b.fallback.Mode == Unknown {
		return Decision{}, false
	}

	d, _ := b.decideByFallback(time.Now(), weight)
	return d, true
}

// bucket returns the bucket of a key, and creates it if needed. The caller holds s.mu.
func (t *Table[K]) bucket(s *stripe[K], key K, now time.Time) *bucket {
	b := s.buckets[key]
	if b == nil {
		b = &bucket{lastRequestAt: now, want: minWant}
		s.buckets[key] = b
		t.keyAdded.Signal()
	}
	return b
}

// take decides from the leased tokens or from the cached outcome of the last request. done is false if a new lease must be
// requested first.
func (b *bucket) take(now time.Time, weight uint32) (d Decision, err error, done bool) {
	b.idle = false
	b.lastUsed = now

	left := b.available(now)
	if left >= weight {
		b.taken += uint64(weight)
		b.use(weight)
		return Decision{Allowed: true, Remaining: left - weight}, nil, true
	}

	switch {
	case now.Before(b.notLeasableUntil):
		return Decision{}, ErrNotLeasable, true
	case now.Before(b.deniedUntil):
		return Decision{Remaining: left, RetryAfter: max(b.retryAt.Sub(now), time.Millisecond)}, nil, true
	case now.Before(b.backoffUntil):
		d, err := b.decideByFallback(now, weight)
		return d, err, true
	}

	return Decision{}, nil, false
}

// available removes expired leases and returns the number of tokens in the others.
func (b *bucket) available(now time.Time) uint32 {
	expired := 0
	for expired < len(b.grants) && !inject.On(inject.SpendExpiredLease) && !now.Before(b.grants[expired].expiresAt) {
		expired++
	}

	b.grants = slices.Delete(b.grants, 0, expired)

	var left uint32
	for i := range b.grants {
		left += b.grants[i].left
	}
	return left
}

// use takes n tokens, starting with the leases that expire first. Exhausted leases are kept until they expire, because
// the shard still tracks them.
func (b *bucket) use(n uint32) {
	if inject.On(inject.OverSpend) {
		return
	}

	for i := range b.grants {
		g := &b.grants[i]
		part := min(n, g.left)
		g.left -= part
		n -= part
		if n == 0 {
			return
		}
	}
}

// needsRefill reports whether to request another lease: if the current request was not served, or if fewer than half of the last
// requested number of tokens are left, so that the next lease arrives before this one runs out.
func (b *bucket) needsRefill(now time.Time, served bool) bool {
	if now.Before(b.notLeasableUntil) || now.Before(b.deniedUntil) || now.Before(b.backoffUntil) {
		return false
	}
	return !served || b.available(now) < b.want/2
}

// refill requests a lease in the background. The caller holds s.mu.
func (t *Table[K]) refill(s *stripe[K], b *bucket, key K, weight uint32, now time.Time) {
	if t.closeCtx.Err() != nil {
		return
	}

	b.inFlight = make(chan struct{})

	// Request 1.5 times the recent usage per TTL, but at least half of the previous request, to smooth out dips.
	if elapsed := now.Sub(b.lastRequestAt); elapsed > 0 {
		rate := float64(b.taken) * float64(t.ttl) / float64(max(elapsed, t.ttl/20))
		b.want = uint32(min(max(rate*1.5, float64(b.want)/2, minWant), maxWant))
	}

	b.taken = 0
	b.lastRequestAt = now

	want := max(b.want, weight)
	t.wg.Go(func() {
		ctx, cancel := context.WithTimeout(t.closeCtx, requestTimeout)
		defer cancel()

		sent := time.Now()
		g, err := t.requestLease(ctx, key, Request{Want: want, TTL: t.ttl})

		s.mu.Lock()
		defer s.mu.Unlock()

		b.handleResponse(g, err, sent, weight)
		close(b.inFlight)
		b.inFlight = nil
	})
}

// handleResponse records the outcome of a lease request that was sent at the given time for a check of weight tokens.
func (b *bucket) handleResponse(g Grant, err error, sent time.Time, weight uint32) {
	now := time.Now()
	if err != nil {
		b.err = err
		b.backoffUntil = now.Add(failureBackoff)
		return
	}

	b.fallback = g.Fallback
	b.local.reset()
	if !g.Leasable {
		b.notLeasableUntil = now.Add(notLeasableTTL)
		return
	}

	if g.Granted > 0 {
		b.add(grant{id: g.ID, left: g.Granted, expiresAt: sent.Add(g.TTL - clockDriftMargin)})
	}

	// The shard grants at most half of the free tokens, so about g.Granted are still free. If those would cover the
	// check, the next take requests another lease. Otherwise, cache the denial.
	if uint64(b.available(now))+uint64(g.Granted) < uint64(weight) {
		b.retryAt = now.Add(g.RetryAfter)
		b.deniedUntil = now.Add(min(max(g.RetryAfter, time.Millisecond), maxDenialTTL))
	}
}

// add inserts a lease, keeping b.grants sorted by expiry.
func (b *bucket) add(g grant) {
	i := len(b.grants)
	for i > 0 && b.grants[i-1].expiresAt.After(g.expiresAt) {
		i--
	}

	b.grants = slices.Insert(b.grants, i, g)
}

// decideByFallback allows or denies a request during an outage. If the fallback mode is unknown, it returns the last request's error.
func (b *bucket) decideByFallback(now time.Time, weight uint32) (Decision, error) {
	switch b.fallback.Mode {
	case Allow:
		return Decision{Allowed: true, Fallback: true}, nil
	case Deny:
		return Decision{RetryAfter: failureBackoff, Fallback: true}, nil
	case Local:
		allowed, retry := b.local.take(now, weight, b.fallback)
		return Decision{Allowed: allowed, RetryAfter: retry, Fallback: true}, nil
	}
	return Decision{}, b.err
}

// sweepLoop calls sweep four times per TTL. It sleeps while the table is empty.
func (t *Table[K]) sweepLoop() {
	for {
		select {
		case <-t.closeCtx.Done():
			return
		case <-t.keyAdded:
		}

		for sleep.For(t.closeCtx, t.ttl/4) == nil {
			if t.sweep(t.closeCtx, false) == 0 {
				break
			}
		}
	}
}

// sweep gives back the leases of keys that were idle since the previous sweep, or of all keys if all is set, and evicts
// unused keys. It returns the number of keys that remain.
func (t *Table[K]) sweep(ctx context.Context, all bool) (keys int) {
	t.sweepMu.Lock()
	defer t.sweepMu.Unlock()

	type keyReturns struct {
		key     K
		returns []Return
	}

	var list []keyReturns
	now := time.Now()
	for i := range t.stripes {
		s := &t.stripes[i]
		s.mu.Lock()
		for key, b := range s.buckets {
			if !all && !b.idle {
				b.idle = true
				continue
			}

			if b.inFlight != nil {
				continue
			}

			if b.available(now) > 0 {
				list = append(list, keyReturns{key, b.returnGrants()})
			} else if len(b.grants) == 0 && (now.Sub(b.lastUsed) > idleKeyTTL || len(s.buckets) > maxKeys/numStripes) {
				delete(s.buckets, key)
			}
		}

		keys += len(s.buckets)
		s.mu.Unlock()
	}

	for _, r := range list {
		if _, err := t.requestLease(ctx, r.key, Request{TTL: t.ttl, Returns: r.returns}); err != nil && ctx.Err() != nil {
			return keys // the remaining leases expire at the shard
		}
	}
	return keys
}

// returnGrants removes all leases from the bucket and lists those with unused tokens.
func (b *bucket) returnGrants() []Return {
	var returns []Return
	for _, g := range b.grants {
		if g.left > 0 {
			returns = append(returns, Return{ID: g.id, Unused: g.left})
		}
	}

	b.grants = nil
	return returns
}

// Flush gives all leases back to the cluster and forgets cached denials, so that the cluster decides the next request. A key that is
// used concurrently may keep its leases.
func (t *Table[K]) Flush(ctx context.Context) {
	for i := range t.stripes {
		s := &t.stripes[i]
		s.mu.Lock()
		buckets := slices.Collect(maps.Values(s.buckets))
		s.mu.Unlock()

		for _, b := range buckets {
			s.mu.Lock()
			inFlight := b.inFlight
			s.mu.Unlock()

			// A request in flight would add a lease or a denial afterwards. It takes at most requestTimeout.
			if inFlight != nil {
				<-inFlight
			}

			s.mu.Lock()
			b.deniedUntil = time.Time{}
			b.backoffUntil = time.Time{}
			s.mu.Unlock()
		}
	}

	t.sweep(ctx, true)
}

// Close stops the table and gives all leases back to the cluster. If ctx is done first, the remaining leases expire.
func (t *Table[K]) Close(ctx context.Context) {
	t.cancel()
	t.wg.Wait()
	t.sweep(ctx, true)
}

// localBucket is the token bucket that enforces the fallback rate in mode Local.
type localBucket struct {
	tokens     float64
	refilledAt time.Time
}

func (l *localBucket) reset() { *l = localBucket{} }

func (l *localBucket) take(now time.Time, weight uint32, f Fallback) (bool, time.Duration) {
	if f.Window <= 0 {
		return false, failureBackoff
	}

	perSecond := float64(f.Rate) / f.Window.Seconds()
	burst := float64(max(f.Burst, 1))
	if l.refilledAt.IsZero() {
		l.refilledAt = now // start empty, because the usage before the outage is unknown
	}

	l.tokens = min(l.tokens+now.Sub(l.refilledAt).Seconds()*perSecond, burst)
	l.refilledAt = now
	if l.tokens < float64(weight) {
		return false, max(time.Duration((float64(weight)-l.tokens)/perSecond*float64(time.Second)), time.Millisecond)
	}

	l.tokens -= float64(weight)
	return true, 0
}
