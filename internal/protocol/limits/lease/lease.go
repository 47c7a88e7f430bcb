// Package lease decides on requests locally from leased tokens, which avoids a round trip to the shard per request. The
// SDK uses it, and so do nodes on behalf of REST and gRPC clients.
//
// The shard deducts the tokens of a lease when it grants the lease, so all holders together never exceed the limit. A
// holder measures the lease from when it sent the request, which is before the shard starts measuring, so the holder
// always stops first.
//
// A Table is striped by key, and each stripe has a mutex that guards its buckets. No code holds two of these mutexes, or
// holds one during a network call. The table owns one goroutine that returns idle leases, and at most one in-flight lease
// request per key (singleflight), on which all callers for that key wait. Close stops them all.
package lease

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// Request asks for a lease of Want tokens that lasts TTL, and ends the leases in Returns.
type Request struct {
	Want    uint32
	TTL     time.Duration
	Returns []Return
}

// Return returns a lease of which Unused tokens were not used.
type Return struct {
	ID     uint64
	Unused uint32
}

// Grant is the response to a Request.
type Grant struct {
	ID      uint64
	Granted uint32
	// Valid is the duration of the lease, counted from when the request was sent.
	Valid time.Duration
	// Leasable is false if the limits cannot be leased, so that the shard must decide on each request.
	Leasable bool
	// Retry is the time after which tokens may be available again, if none were granted.
	Retry time.Duration
	// Fallback says how to decide while the cluster cannot be reached.
	Fallback Fallback
}

// Mode says how to decide while the cluster cannot be reached.
type Mode uint8

// Modes.
const (
	Unknown Mode = iota // return an error
	Allow
	Deny
	Local // apply the last known rate locally
)

// Fallback is a Mode and the rate for Local.
type Fallback struct {
	Mode   Mode
	Rate   uint32
	Window time.Duration
	Burst  uint32
}

// Asker sends a request for the tokens of a key to the cluster.
type Asker[K comparable] func(ctx context.Context, key K, q Request) (Grant, error)

// ErrNotLeasable is returned for keys whose limits cannot be leased.
var ErrNotLeasable = errors.New("lease: these limits cannot be leased")

// Decision is the result of Take.
type Decision struct {
	Allowed bool
	// Left is the number of leased tokens that are left. The limit itself may have more.
	Left uint32
	// Retry is the time after which a denied request may succeed.
	Retry time.Duration
	// Fallback is true if the cluster could not be reached.
	Fallback bool
}

const (
	// DefaultTTL is the duration of leases. It is short, so that others can soon use the tokens of an idle holder.
	DefaultTTL = time.Second
	// margin is how long before the end of a lease the holder stops using it, to allow for clock drift.
	margin = 10 * time.Millisecond
	// minWant and maxWant are the minimum and maximum number of tokens to request. The first request is for minWant.
	minWant = 16
	maxWant = 1 << 20
	// maxDenied caps how long a denial is cached. The shard is then asked again, because other holders may have returned
	// tokens.
	maxDenied = 100 * time.Millisecond
	// notLeasableFor is how long no lease is requested for a key that cannot be leased.
	notLeasableFor = 30 * time.Second
	// retryUnreachable is the backoff after a failed request.
	retryUnreachable = 250 * time.Millisecond
	requestTimeout   = 2 * time.Second
	// rememberFor is how long the table remembers an unused key: its fallback, and whether it can be leased. If there
	// are more than maxKeys, unused keys are forgotten at once.
	rememberFor = 10 * time.Minute
	maxKeys     = 1 << 14 // limited because each tick visits all keys
	numStripes  = 64
)

// Table holds the leases of many keys. Its methods are safe for concurrent use.
type Table[K comparable] struct {
	ask  Asker[K]
	hash func(K) uint64
	ttl  time.Duration

	stripes [numStripes]stripe[K]
	inUse   chan struct{} // signals that a key was added
	ctx     context.Context
	stop    context.CancelFunc
	work    sync.WaitGroup
}

type stripe[K comparable] struct {
	mu      sync.Mutex
	buckets map[K]*bucket
}

// bucket holds the leases of one key. It is guarded by the mutex of its stripe.
type bucket struct {
	grants           []grant   // in ascending order of until
	deniedUntil      time.Time // until then, requests that the leases cannot cover are denied locally
	retryAt          time.Time // when tokens may be available again, according to the shard
	notLeasableUntil time.Time // set if the key cannot be leased
	failedUntil      time.Time // set if the last request failed
	fallback         Fallback
	local            localBucket
	err              error // error of the last failed request

	lastUsed time.Time     // last call of take
	inFlight chan struct{} // closed when the in-flight request completes; nil if there is none
	idle     bool          // no call of take since the last tick
	taken    uint64        // tokens taken since the last request
	since    time.Time     // time of the last request
	want     uint32        // size of the last request
}

type grant struct {
	id    uint64
	left  uint32
	until time.Time
}

// New returns a table. hash distributes the keys over the lock stripes. Close must be called to stop it.
func New[K comparable](ask Asker[K], hash func(K) uint64) *Table[K] {
	t := &Table[K]{ask: ask, hash: hash, ttl: DefaultTTL, inUse: make(chan struct{}, 1)}
	for i := range t.stripes {
		t.stripes[i].buckets = make(map[K]*bucket)
	}

	t.ctx, t.stop = context.WithCancel(context.Background())
	t.work.Go(t.tick)
	return t
}

// Take decides on a request for weight tokens of a key. If the leases have too few tokens, it requests a new one first.
func (t *Table[K]) Take(ctx context.Context, key K, weight uint32) (Decision, error) {
	s := &t.stripes[t.hash(key)%numStripes]
	for {
		now := time.Now()
		s.mu.Lock()
		b := t.bucket(s, key, now)
		d, err, done := b.take(now, weight)
		served := done && err == nil && d.Allowed
		if b.inFlight == nil && b.needsRefill(now, weight, served) {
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
		case <-t.ctx.Done():
			return Decision{}, context.Canceled
		}
	}
}

// Now is like Take, but never waits. ok is false if it cannot decide immediately.
func (t *Table[K]) Now(key K, weight uint32) (d Decision, ok bool) {
	s := &t.stripes[t.hash(key)%numStripes]
	now := time.Now()

	s.mu.Lock()
	defer s.mu.Unlock()

	b := t.bucket(s, key, now)
	d, err, done := b.take(now, weight)
	served := done && err == nil && d.Allowed
	if b.inFlight == nil && b.needsRefill(now, weight, served) {
		t.refill(s, b, key, weight, now)
	}
	return d, done && err == nil
}

// Unreachable decides on a request while the cluster cannot be reached, for keys that cannot be leased. It uses the
// last known fallback of the key, and returns false if there is none.
func (t *Table[K]) Unreachable(key K, weight uint32) (Decision, bool) {
	s := &t.stripes[t.hash(key)%numStripes]
	s.mu.Lock()
	defer s.mu.Unlock()

	b := s.buckets[key]
	if b == nil || b.fallback.Mode == Unknown {
		return Decision{}, false
	}

	d, _ := b.unreachable(time.Now(), weight)
	return d, true
}

// bucket returns the bucket of a key, and creates it if needed. The caller holds s.mu.
func (t *Table[K]) bucket(s *stripe[K], key K, now time.Time) *bucket {
	b := s.buckets[key]
	if b == nil {
		b = &bucket{since: now, want: minWant}
		s.buckets[key] = b
		select {
		case t.inUse <- struct{}{}:
		default:
		}
	}
	return b
}

// take decides from the leased tokens or from the cached outcome of the last request. done is false if a new lease must be
// requested first.
func (b *bucket) take(now time.Time, weight uint32) (d Decision, err error, done bool) {
	b.idle = false
	b.lastUsed = now

	left := b.left(now)
	if left >= weight {
		b.taken += uint64(weight)
		b.use(weight)
		return Decision{Allowed: true, Left: left - weight}, nil, true
	}

	switch {
	case now.Before(b.notLeasableUntil):
		return Decision{}, ErrNotLeasable, true
	case now.Before(b.deniedUntil):
		return Decision{Left: left, Retry: max(b.retryAt.Sub(now), time.Millisecond)}, nil, true
	case now.Before(b.failedUntil):
		d, err := b.unreachable(now, weight)
		return d, err, true
	}

	return Decision{}, nil, false
}

// left removes expired leases and returns the number of tokens in the others.
func (b *bucket) left(now time.Time) uint32 {
	gone := 0
	for gone < len(b.grants) && !inject.On(inject.SpendLate) && !now.Before(b.grants[gone].until) {
		gone++
	}

	if gone > 0 {
		b.grants = append(b.grants[:0], b.grants[gone:]...)
	}

	var left uint32
	for i := range b.grants {
		left += b.grants[i].left
	}
	return left
}

// use takes n tokens, starting with the leases that end first. Exhausted leases stay in the list until they end, because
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

// needsRefill reports whether to request another lease: if the current request was not served, or if less than half of a lease
// is left, so that the next lease arrives before this one runs out.
func (b *bucket) needsRefill(now time.Time, weight uint32, served bool) bool {
	if now.Before(b.notLeasableUntil) || now.Before(b.deniedUntil) || now.Before(b.failedUntil) {
		return false
	}
	return !served || b.left(now) < b.want/2
}

// refill requests a lease in the background. The caller holds s.mu.
func (t *Table[K]) refill(s *stripe[K], b *bucket, key K, weight uint32, now time.Time) {
	if t.ctx.Err() != nil {
		return
	}

	b.inFlight = make(chan struct{})

	// Request 1.5 times as many tokens as were recently used in the duration of a lease.
	if passed := now.Sub(b.since); passed > 0 {
		rate := float64(b.taken) * float64(t.ttl) / float64(max(passed, t.ttl/20))
		b.want = uint32(min(max(rate*1.5, float64(b.want)/2, minWant), maxWant))
	}

	b.taken = 0
	b.since = now

	want := max(b.want, weight)
	t.work.Go(func() {
		ctx, cancel := context.WithTimeout(t.ctx, requestTimeout)
		defer cancel()

		sent := time.Now()
		g, err := t.ask(ctx, key, Request{Want: want, TTL: t.ttl})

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
		b.failedUntil = now.Add(retryUnreachable)
		return
	}

	b.fallback = g.Fallback
	b.local.reset()
	if !g.Leasable {
		b.notLeasableUntil = now.Add(notLeasableFor)
		return
	}

	if g.Granted > 0 {
		b.add(grant{id: g.ID, left: g.Granted, until: sent.Add(g.Valid - margin)})
	}

	// The shard grants at most half of the free tokens, so about as many are still free. If these would be enough, the
	// next take asks again. Otherwise, deny for a while.
	if uint64(b.left(now))+uint64(g.Granted) < uint64(weight) {
		b.retryAt = now.Add(g.Retry)
		b.deniedUntil = now.Add(min(max(g.Retry, time.Millisecond), maxDenied))
	}
}

func (b *bucket) add(g grant) {
	i := len(b.grants)
	for i > 0 && b.grants[i-1].until.After(g.until) {
		i--
	}

	b.grants = append(b.grants, grant{})
	copy(b.grants[i+1:], b.grants[i:])
	b.grants[i] = g
}

// unreachable decides according to the fallback.
func (b *bucket) unreachable(now time.Time, weight uint32) (Decision, error) {
	switch b.fallback.Mode {
	case Allow:
		return Decision{Allowed: true, Fallback: true}, nil
	case Deny:
		return Decision{Retry: retryUnreachable, Fallback: true}, nil
	case Local:
		allowed, retry := b.local.take(now, weight, b.fallback)
		return Decision{Allowed: allowed, Retry: retry, Fallback: true}, nil
	}
	return Decision{}, b.err
}

// tick periodically returns the leases of idle keys and evicts unused keys. It sleeps while the table is empty.
func (t *Table[K]) tick() {
	for {
		select {
		case <-t.ctx.Done():
			return
		case <-t.inUse:
		}

		for every := time.NewTimer(t.ttl / 4); ; every.Reset(t.ttl / 4) {
			select {
			case <-t.ctx.Done():
				every.Stop()
				return
			case <-every.C:
			}

			if t.sweep(t.ctx, false) == 0 {
				break
			}
		}
	}
}

// sweep returns the leases of idle keys, or of all keys. It reports how many keys are left.
func (t *Table[K]) sweep(ctx context.Context, all bool) (keys int) {
	type back struct {
		key     K
		returns []Return
	}

	var list []back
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

			if b.left(now) > 0 {
				list = append(list, back{key, b.returnGrants()})
			} else if len(b.grants) == 0 && (now.Sub(b.lastUsed) > rememberFor || len(s.buckets) > maxKeys/numStripes) {
				delete(s.buckets, key)
			}
		}

		keys += len(s.buckets)
		s.mu.Unlock()
	}

	for _, r := range list {
		if _, err := t.ask(ctx, r.key, Request{TTL: t.ttl, Returns: r.returns}); err != nil && ctx.Err() != nil {
			return keys // the other leases expire
		}
	}
	return keys
}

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

// Close stops the table and returns all leases. If ctx ends before that, the remaining leases expire.
func (t *Table[K]) Close(ctx context.Context) {
	t.stop()
	t.work.Wait()
	t.sweep(ctx, true)
}

// localBucket is the token bucket for Local.
type localBucket struct {
	level float64
	at    time.Time
}

func (l *localBucket) reset() { *l = localBucket{} }

func (l *localBucket) take(now time.Time, weight uint32, f Fallback) (bool, time.Duration) {
	if f.Window <= 0 {
		return false, retryUnreachable
	}

	perSecond := float64(f.Rate) / f.Window.Seconds()
	burst := float64(max(f.Burst, 1))
	if l.at.IsZero() {
		l.at = now // start empty, because the tokens used before are unknown
	}

	l.level = min(l.level+now.Sub(l.at).Seconds()*perSecond, burst)
	l.at = now
	if l.level < float64(weight) {
		return false, max(time.Duration((float64(weight)-l.level)/perSecond*float64(time.Second)), time.Millisecond)
	}

	l.level -= float64(weight)
	return true, 0
}
