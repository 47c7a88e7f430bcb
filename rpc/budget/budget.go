// Package budget divides a node's memory for in-flight requests fairly among the accounts that send them. Each request or
// stream holds a Reservation, and reserves memory on it before allocating.
//
// An account's usage may not exceed the memory that remains free. A single account can therefore use half of the budget, two
// accounts can use a third each, and some memory is always left for a newcomer. This is the dynamic threshold of Choudhury and
// Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches".
//
// Public accounts are those of clients without an API key. Together they count as one account, which is limited to a third of the budget.
// That third, the public pool, is divided among them by the same threshold. When the pool is full, requests that are only waiting for
// their clients are evicted; see evict.go.
//
// One mutex per Budget guards the budget and all its reservations.
package budget

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

const (
	// MaxSmallReservation is the maximum size of a small reservation, in bytes. Larger reservations may use only three quarters of the
	// budget, so that an account's bulk requests cannot starve its own small ones, such as rate limit checks.
	MaxSmallReservation = 128 << 10
	// guaranteedBytes is the number of bytes that each non-public account may use for small reservations even if the budget is
	// exhausted.
	guaranteedBytes = 1 << 20
	// maxWait is how long a reservation waits for memory, and maxWaitersPerAccount is how many reservations per account may wait.
	maxWait              = 2 * time.Second
	maxWaitersPerAccount = 256
)

// ErrFull means that the memory for a request is not available right now. The request can be retried.
var ErrFull = fmt.Errorf("%w: the requests in progress use this client's share of the node's memory", fsm.ErrOverloaded)

// Budget tracks the memory of in-flight requests. It is safe for concurrent use.
type Budget struct {
	mu                sync.Mutex
	total             pool
	public            pool                      // the part of total that public accounts use
	shares            map[access.Account]*share // only accounts that have reservations
	waiting           []*waiter                 // oldest reservation first
	lastReservationID uint64
	rejected          uint64

	evictable map[*Reservation]struct{}
	evicted   uint64
}

// memoryUse is the memory reserved by an account or in a pool, in bytes.
type memoryUse struct {
	used      int64
	longLived int64 // the part of used that streams have reserved with TryReserveLongLived
}

// requestBytes returns the usage without the streams' long-lived reservations, which have their own threshold. If they were included, an
// account's own streams could put it over the threshold once other accounts' streams fill the pool, and it could make no more requests.
func (u *memoryUse) requestBytes() int64 { return u.used - u.longLived }

// pool is memory that is divided by the dynamic threshold. A party is whatever competes for it: one account or, in the total pool, all
// public accounts taken as one.
type pool struct {
	memoryUse
	size int64
	// guaranteedBytes is what each party may use for small reservations even if the pool is exhausted.
	guaranteedBytes int64
}

// largeLimit returns the part of the pool that large reservations may use.
func (p *pool) largeLimit() int64 { return p.size / 4 * 3 }

// fits reports whether a party's requests, after growing by n bytes, would use no more than remains free in the pool.
func (p *pool) fits(party *memoryUse, n int64) bool {
	if n > MaxSmallReservation {
		return party.requestBytes()+n <= p.largeLimit()-(p.used+n)
	}
	return party.requestBytes()+n <= max(p.guaranteedBytes, p.size-(p.used+n))
}

// fitsLongLived applies the dynamic threshold to a party's stream reservations, within the two thirds of the pool that streams may use.
func (p *pool) fitsLongLived(party *memoryUse, n int64) bool {
	return party.longLived+n <= max(p.guaranteedBytes, p.size/3*2-(p.longLived+n))
}

// share is the memory usage of one account.
type share struct {
	memoryUse
	account       access.Account
	reservations  int
	waiting       int
	heldByWaiters int64 // the part of used that belongs to reservations with a waiting Reserve call
}

// waiter is a reservation that is waiting for memory.
type waiter struct {
	reservation *Reservation
	bytes       int64
	held        int64 // its contribution to share.heldByWaiters
	// done is closed when the wait is over. err is set before that.
	done chan struct{}
	err  error
}

// New returns a budget of the given size in bytes.
func New(size int64) *Budget {
	return &Budget{
		total:     pool{size: size, guaranteedBytes: guaranteedBytes},
		public:    pool{size: size / 3}, // no guaranteed minimum, because the number of public accounts is unbounded
		shares:    make(map[access.Account]*share),
		evictable: make(map[*Reservation]struct{}),
	}
}

// Usage is a snapshot of a budget. Sizes are in bytes.
type Usage struct {
	Size, Used int64
	// LargestAccount is the highest usage of any one account.
	LargestAccount int64
	// PublicSize and PublicUsed are the parts of Size and Used for all public accounts together.
	PublicSize, PublicUsed int64
	// Rejected is the total number of rejected reservations.
	Rejected uint64
	// Evicted is the total number of public requests that were evicted to free memory.
	Evicted uint64
}

// Usage returns the current usage.
func (b *Budget) Usage() Usage {
	b.mu.Lock()
	defer b.mu.Unlock()

	u := Usage{
		Size: b.total.size, Used: b.total.used,
		PublicSize: b.public.size, PublicUsed: b.public.used,
		Rejected: b.rejected, Evicted: b.evicted,
	}
	for _, s := range b.shares {
		u.LargestAccount = max(u.LargestAccount, s.used)
	}
	return u
}

// Reservation is the memory reserved by one request or stream. It is safe for concurrent use. If it is nil or has been released, every
// attempt to reserve memory succeeds and nothing is counted.
type Reservation struct {
	budget    *Budget
	share     *share
	id        uint64
	held      int64
	longLived int64 // its part of share.lasting
	released  bool

	client *clientState // nil unless the request can be evicted
	// evicted is set once the request has been evicted. The reservation then holds nothing, and every attempt to reserve fails.
	evicted bool
}

// NewReservation returns an empty reservation for an account. The caller must call Release.
func (b *Budget) NewReservation(account access.Account) *Reservation {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastReservationID++
	return &Reservation{budget: b, share: b.join(account), id: b.lastReservationID}
}

// Account returns the account that the reservation counts against. It is the zero value for a nil reservation.
func (c *Reservation) Account() access.Account {
	if c == nil {
		return access.Account{}
	}
	c.budget.mu.Lock()
	defer c.budget.mu.Unlock()
	return c.share.account
}

// Sibling returns another empty reservation of the same account. The caller must call Release.
func (c *Reservation) Sibling() *Reservation {
	if c == nil {
		return nil
	}
	return c.budget.NewReservation(c.Account())
}

// join adds a reservation to an account's share, creating the share if necessary. The caller must hold b.mu.
func (b *Budget) join(account access.Account) *share {
	s := b.shares[account]
	if s == nil {
		s = &share{account: account}
		b.shares[account] = s
	}

	s.reservations++
	return s
}

// leave releases the reservation's memory and removes the reservation from its share. The caller must hold the budget's mutex.
func (c *Reservation) leave() {
	c.add(-c.held)
	c.addLongLived(-c.longLived)
	c.share.reservations--
	if c.share.reservations == 0 {
		delete(c.budget.shares, c.share.account)
	}
}

// MoveTo transfers the reservation to another account, once its request has been authenticated. The reservation must not have a waiting
// Reserve call.
func (c *Reservation) MoveTo(account access.Account) {
	if !c.lock() {
		return
	}
	defer c.budget.mu.Unlock()

	held := c.held
	c.leave()
	c.share = c.budget.join(account)
	c.add(held)
}

// Release releases all memory of the reservation. It may be called more than once.
func (c *Reservation) Release() {
	if !c.lock() {
		return
	}

	b := c.budget
	defer b.mu.Unlock()

	c.leave()
	delete(b.evictable, c)
	c.released = true
	b.grantWaiters()
}

// ForceReserve records n bytes that are already allocated, even if that exceeds the account's share. A negative n releases memory.
func (c *Reservation) ForceReserve(n int64) {
	if n == 0 || !c.lock() {
		return
	}
	defer c.budget.mu.Unlock()

	c.add(n)
	if n < 0 {
		c.budget.grantWaiters()
	}
}

// TryReserve reserves n more bytes without waiting. It returns ErrFull if they are not available.
func (c *Reservation) TryReserve(n int64) error {
	if !c.lock() {
		return nil
	}

	b := c.budget
	defer b.mu.Unlock()

	if !b.fitOrEvict(c, n) {
		b.rejected++
		return ErrFull
	}

	c.add(n)
	return nil
}

// TryReserveOptional reserves n more bytes that the request can do without, or returns ErrFull. It never waits or evicts, and a failure
// does not count as a rejection.
func (c *Reservation) TryReserveOptional(n int64) error {
	if !c.lock() {
		return nil
	}
	defer c.budget.mu.Unlock()

	if c.evicted || !c.budget.fits(c.share, n) {
		return ErrFull
	}
	c.add(n)
	return nil
}

// TryReserveLongLived reserves n more bytes that a stream holds until its reservation is released. It returns ErrFull instead of waiting.
// Such reservations share two thirds of the budget by the dynamic threshold, so that idle streams cannot starve requests.
func (c *Reservation) TryReserveLongLived(n int64) error {
	if !c.lock() {
		return nil
	}

	b := c.budget
	s := c.share
	defer b.mu.Unlock()

	if !b.fitsLongLived(s, n) || !b.fitOrEvict(c, n) {
		b.rejected++
		return ErrFull
	}

	c.add(n)
	c.addLongLived(n)
	return nil
}

// Reserve reserves n more bytes. It waits for them for up to two seconds or until ctx is done, and then returns ErrFull. If the
// reservation would exceed the maximum for a single request, Reserve returns an error with the code fsm.Invalid.
func (c *Reservation) Reserve(ctx context.Context, n int64) error {
	w, err := c.enqueue(n)
	if w == nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()
	for {
		select {
		case <-w.done:
			return w.err
		case <-ctx.Done():
			return c.budget.cancelWait(w)
		case <-time.After(stallTimeout): // other requests may have stalled meanwhile
			c.budget.retryEviction(w)
		}
	}
}

// cancelWait removes a waiter from the queue and returns the result of its reservation.
func (b *Budget) cancelWait(w *waiter) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	i := slices.Index(b.waiting, w)
	if i < 0 { // granted or evicted in the meantime
		return w.err
	}
	b.removeWaiter(i)
	b.rejected++
	return ErrFull
}

// enqueue queues a reservation and returns its waiter. If the reservation can be granted or rejected immediately, it returns
// a nil waiter and the result.
func (c *Reservation) enqueue(n int64) (*waiter, error) {
	if !c.lock() {
		return nil, nil
	}
	b := c.budget
	s := c.share
	defer b.mu.Unlock()

	switch limit := b.maxPerRequest(s); {
	case c.held+n > limit:
		b.rejected++
		return nil, fsm.Errorf(fsm.Invalid, "the request needs more than the %d MiB of memory that this node gives to one request: "+
			"split it, or raise --memory", limit>>20)
	case b.fitOrEvict(c, n):
		c.add(n)
		return nil, nil
	case c.evicted, s.waiting >= maxWaitersPerAccount:
		b.rejected++
		return nil, ErrFull
	}

	w := &waiter{reservation: c, bytes: n, held: c.held, done: make(chan struct{})}
	at, _ := slices.BinarySearchFunc(b.waiting, c.id, func(w *waiter, id uint64) int { return cmp.Compare(w.reservation.id, id) })
	b.waiting = slices.Insert(b.waiting, at, w)
	s.waiting++
	s.heldByWaiters += w.held
	b.grantWaiters()
	return w, nil
}

// lock acquires the budget's mutex and returns true. If the reservation is nil or has been released, it returns false and does not hold
// the mutex.
func (c *Reservation) lock() (locked bool) {
	if c == nil {
		return false
	}

	c.budget.mu.Lock()
	if c.released {
		c.budget.mu.Unlock()
		return false
	}
	return true
}

// add adjusts the usage of the reservation, its account and its pools by n bytes. The caller must hold the budget's mutex.
func (c *Reservation) add(n int64) {
	if c.evicted {
		return
	}

	c.held += n
	c.share.used += n
	c.budget.total.used += n
	if c.share.account.Public {
		c.budget.public.used += n
	}
}

// addLongLived marks n of the reservation's bytes as long-lived memory of a stream.
func (c *Reservation) addLongLived(n int64) {
	c.longLived += n
	c.share.longLived += n
	c.budget.total.longLived += n
	if c.share.account.Public {
		c.budget.public.longLived += n
	}
}

// maxPerRequest returns the maximum that a single request of an account can reserve.
func (b *Budget) maxPerRequest(s *share) int64 {
	if s.account.Public {
		return b.public.largeLimit()
	}
	return b.total.largeLimit() / 2
}

// fits applies the dynamic threshold. For a public account it applies twice: to the account within the public pool, and to that pool
// within the whole budget.
func (b *Budget) fits(s *share, n int64) bool {
	if s.account.Public {
		return b.public.fits(&s.memoryUse, n) && b.total.fits(&b.public.memoryUse, n)
	}
	return b.total.fits(&s.memoryUse, n)
}

// fitsLongLived applies the dynamic threshold for stream reservations, at the same two levels as fits.
func (b *Budget) fitsLongLived(s *share, n int64) bool {
	if s.account.Public {
		return b.public.fitsLongLived(&s.memoryUse, n) && b.total.fitsLongLived(&b.public.memoryUse, n)
	}
	return b.total.fitsLongLived(&s.memoryUse, n)
}

// mayExceed reports whether a waiter may exceed its account's share. This prevents a deadlock in which waiting reservations hold
// the whole share, and none of them can finish and release memory.
func (b *Budget) mayExceed(w *waiter) bool {
	s := w.reservation.share
	if s.account.Public && b.public.used+w.bytes > b.public.largeLimit() {
		return false
	}
	return s.requestBytes()-s.heldByWaiters <= guaranteedBytes && b.total.used+w.bytes <= b.total.size
}

// grantWaiters wakes the waiters whose amounts now fit, oldest reservation first.
func (b *Budget) grantWaiters() {
	for i := 0; i < len(b.waiting); {
		w := b.waiting[i]
		switch {
		case w.reservation.released:
		case b.mayExceed(w), b.fits(w.reservation.share, w.bytes):
			w.reservation.add(w.bytes)
		default:
			i++
			continue
		}

		b.removeWaiter(i)
		close(w.done)
	}
}

func (b *Budget) removeWaiter(i int) {
	w := b.waiting[i]
	w.reservation.share.waiting--
	w.reservation.share.heldByWaiters -= w.held
	b.waiting = slices.Delete(b.waiting, i, i+1)
}

type reservationKey struct{}

// NewContext returns a context that carries a reservation.
func NewContext(ctx context.Context, c *Reservation) context.Context {
	return context.WithValue(ctx, reservationKey{}, c)
}

// FromContext returns the reservation in ctx, or nil.
func FromContext(ctx context.Context) *Reservation {
	c, _ := ctx.Value(reservationKey{}).(*Reservation)
	return c
}
