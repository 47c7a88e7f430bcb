// Package budget shares out a node's memory for requests in progress among the principals that send them.
//
// A principal may use as much as it leaves free. So one principal gets half of the budget, two get a third each, and
// there is always room for another. This is the dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length
// Thresholds for Shared-Memory Packet Switches".
//
// All public accounts together are one such principal, which gets at most a third of the budget. They divide that pool by the
// same rule. When it is full, requests that only wait for their clients are evicted; see evict.go.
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
	// Small is the size up to which a reservation is small, in bytes. Large ones may use only three quarters of the
	// budget, so that the lists and imports of a principal cannot stop its own checks.
	Small = 128 << 10
	// floor is what each principal gets for small reservations even if the budget is used up, in bytes.
	floor = 1 << 20
	// maxWait is how long a reservation waits for room, and maxWaiting how many of one principal may do so.
	maxWait    = 2 * time.Second
	maxWaiting = 256
)

// ErrFull is returned if there is no room for a request now. The request can be repeated.
var ErrFull = fmt.Errorf("%w: the requests in progress use this caller's share of the node's memory", fsm.ErrOverloaded)

// Budget is the memory for requests in progress. It is safe for concurrent use.
type Budget struct {
	mu      sync.Mutex
	all     pool
	public  pool                      // the part of all that public accounts use
	shares  map[access.Account]*share // of the accounts with claims
	waiting []*waiter                 // oldest claim first
	claims  uint64                    // so far
	refused uint64

	evictable map[*Claim]struct{}
	evicted   uint64
}

// use is an amount of memory in bytes.
type use struct {
	used    int64
	lasting int64 // the part of used that TryLasting has counted
}

// forRequests returns the use without that of idle streams, which have a threshold of their own. Otherwise the streams of
// others could leave a principal with streams no room for requests.
func (u *use) forRequests() int64 { return u.used - u.lasting }

// pool is memory that several parties share by the dynamic threshold.
type pool struct {
	use
	size int64
	// floor is what each party gets for small reservations even if the pool is used up.
	floor int64
}

func (p *pool) forLarge() int64 { return p.size / 4 * 3 }

// fits reports whether the requests of a party would still use no more than it leaves free.
func (p *pool) fits(own *use, n int64) bool {
	if n > Small {
		return own.forRequests()+n <= p.forLarge()-(p.used+n)
	}
	return own.forRequests()+n <= max(p.floor, p.size-(p.used+n))
}

// fitsLasting is like fits, for the two thirds of the pool that streams may use.
func (p *pool) fitsLasting(own *use, n int64) bool {
	return own.lasting+n <= max(p.floor, p.size/3*2-(p.lasting+n))
}

// share is the use of one account.
type share struct {
	use
	account access.Account
	claims  int
	waiting int
	idle    int64 // the part of used that belongs to waiting claims
}

// waiter is a reservation that waits for room.
type waiter struct {
	claim *Claim
	bytes int64
	idle  int64 // its part of share.idle
	// done is closed when the wait is over. err is set before that.
	done chan struct{}
	err  error
}

// New returns a budget of the given size in bytes.
func New(size int64) *Budget {
	return &Budget{
		all:       pool{size: size, floor: floor},
		public:    pool{size: size / 3}, // a floor for each of any number of accounts would be no bound
		shares:    make(map[access.Account]*share),
		evictable: make(map[*Claim]struct{}),
	}
}

// Usage describes a budget at one moment. Sizes are in bytes.
type Usage struct {
	Size, Used int64
	// Largest is the use of the account that uses most.
	Largest int64
	// PublicSize and PublicUsed are the parts of Size and Used for all public accounts together.
	PublicSize, PublicUsed int64
	// Rejected is the number of reservations that were refused so far.
	Rejected uint64
	// Evicted is the number of public requests that were ended to make room so far.
	Evicted uint64
}

// Usage returns the current use.
func (b *Budget) Usage() Usage {
	b.mu.Lock()
	defer b.mu.Unlock()

	u := Usage{
		Size: b.all.size, Used: b.all.used,
		PublicSize: b.public.size, PublicUsed: b.public.used,
		Rejected: b.refused, Evicted: b.evicted,
	}
	for _, s := range b.shares {
		u.Largest = max(u.Largest, s.used)
	}
	return u
}

// Claim is the memory of one request or stream. It is safe for concurrent use. A nil Claim, and one that has ended,
// grant everything and count nothing.
type Claim struct {
	budget  *Budget
	share   *share
	number  uint64
	held    int64
	lasting int64 // its part of share.lasting
	ended   bool

	client *client // nil unless the request can be evicted
	// evicted claims count nothing and grant nothing.
	evicted bool
}

// Begin returns an empty claim of an account. The caller must call End.
func (b *Budget) Begin(account access.Account) *Claim {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.claims++
	return &Claim{budget: b, share: b.join(account), number: b.claims}
}

// Account returns the account that the claim counts against. It is the zero value for a nil claim.
func (c *Claim) Account() access.Account {
	if c == nil {
		return access.Account{}
	}
	c.budget.mu.Lock()
	defer c.budget.mu.Unlock()
	return c.share.account
}

// Sibling returns another empty claim of the same account. The caller must call End.
func (c *Claim) Sibling() *Claim {
	if c == nil {
		return nil
	}
	return c.budget.Begin(c.Account())
}

// join returns the share for another claim of an account.
func (b *Budget) join(account access.Account) *share {
	s := b.shares[account]
	if s == nil {
		s = &share{account: account}
		b.shares[account] = s
	}

	s.claims++
	return s
}

// leave releases the memory of the claim, and takes it from its share.
func (c *Claim) leave() {
	c.add(-c.held)
	c.addLasting(-c.lasting)
	c.share.claims--
	if c.share.claims == 0 {
		delete(c.budget.shares, c.share.account)
	}
}

// MoveTo makes the claim count against another account, after the request has been authenticated. The claim must not
// be waiting.
func (c *Claim) MoveTo(account access.Account) {
	if !c.lock() {
		return
	}
	defer c.budget.mu.Unlock()

	held := c.held
	c.leave()
	c.share = c.budget.join(account)
	c.add(held)
}

// End releases all memory of the claim. It may be called more than once.
func (c *Claim) End() {
	if !c.lock() {
		return
	}

	b := c.budget
	defer b.mu.Unlock()

	c.leave()
	delete(b.evictable, c)
	c.ended = true
	b.grant()
}

// Add counts n bytes that are in use already, even if there is no room for them. A negative n releases memory.
func (c *Claim) Add(n int64) {
	if n == 0 || !c.lock() {
		return
	}
	defer c.budget.mu.Unlock()

	c.add(n)
	if n < 0 {
		c.budget.grant()
	}
}

// Try counts n more bytes if there is room for them now, and returns ErrFull otherwise.
func (c *Claim) Try(n int64) error {
	if !c.lock() {
		return nil
	}

	b := c.budget
	defer b.mu.Unlock()

	if !b.makeRoom(c, n) {
		b.refused++
		return ErrFull
	}

	c.add(n)
	return nil
}

// TrySpare is like Try, for memory that the request can do without. It never evicts, and a failure does not count as a rejection.
func (c *Claim) TrySpare(n int64) error {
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

// TryLasting is like Try, for memory that a stream holds until the claim ends. All streams share two thirds of the
// budget by the usual rule, so that idle ones cannot stop requests.
func (c *Claim) TryLasting(n int64) error {
	if !c.lock() {
		return nil
	}

	b := c.budget
	s := c.share
	defer b.mu.Unlock()

	if !b.fitsLasting(s, n) || !b.makeRoom(c, n) {
		b.refused++
		return ErrFull
	}

	c.add(n)
	c.addLasting(n)
	return nil
}

// Reserve is like Try, but waits briefly for room. If the claim would become so large that there can never be room, it
// returns an error with the code fsm.Invalid.
func (c *Claim) Reserve(ctx context.Context, n int64) error {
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
			return c.budget.giveUp(w)
		case <-time.After(stallTime): // other requests may have stalled meanwhile
			c.budget.makeRoomFor(w)
		}
	}
}

// giveUp ends a wait, and returns its result.
func (b *Budget) giveUp(w *waiter) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	i := slices.Index(b.waiting, w)
	if i < 0 { // it has ended meanwhile
		return w.err
	}
	b.remove(i)
	b.refused++
	return ErrFull
}

// enqueue returns a waiter, unless it can grant or refuse the reservation at once.
func (c *Claim) enqueue(n int64) (*waiter, error) {
	if !c.lock() {
		return nil, nil
	}
	b := c.budget
	s := c.share
	defer b.mu.Unlock()

	switch most := b.maxClaim(s); {
	case c.held+n > most:
		b.refused++
		return nil, fsm.Errorf(fsm.Invalid, "the request needs more than the %d MiB of memory that this node gives to one request: "+
			"split it, or raise --memory", most>>20)
	case b.makeRoom(c, n):
		c.add(n)
		return nil, nil
	case c.evicted, s.waiting >= maxWaiting:
		b.refused++
		return nil, ErrFull
	}

	w := &waiter{claim: c, bytes: n, idle: c.held, done: make(chan struct{})}
	at, _ := slices.BinarySearchFunc(b.waiting, c.number, func(w *waiter, number uint64) int { return cmp.Compare(w.claim.number, number) })
	b.waiting = slices.Insert(b.waiting, at, w)
	s.waiting++
	s.idle += w.idle
	b.grant()
	return w, nil
}

// lock locks the budget, unless the claim is nil or has ended.
func (c *Claim) lock() (locked bool) {
	if c == nil {
		return false
	}

	c.budget.mu.Lock()
	if c.ended {
		c.budget.mu.Unlock()
		return false
	}
	return true
}

func (c *Claim) add(n int64) {
	if c.evicted {
		return
	}

	c.held += n
	c.share.used += n
	c.budget.all.used += n
	if c.share.account.Public {
		c.budget.public.used += n
	}
}

// addLasting marks n of the bytes that the claim holds as those of a stream.
func (c *Claim) addLasting(n int64) {
	c.lasting += n
	c.share.lasting += n
	c.budget.all.lasting += n
	if c.share.account.Public {
		c.budget.public.lasting += n
	}
}

// maxClaim returns the most that one request of an account can reserve.
func (b *Budget) maxClaim(s *share) int64 {
	if s.account.Public {
		return b.public.forLarge()
	}
	return b.all.forLarge() / 2
}

// fits applies the dynamic threshold. A public account must pass it within the public pool, and that pool within the budget.
func (b *Budget) fits(s *share, n int64) bool {
	if s.account.Public {
		return b.public.fits(&s.use, n) && b.all.fits(&b.public.use, n)
	}
	return b.all.fits(&s.use, n)
}

// fitsLasting is like fits, for streams.
func (b *Budget) fitsLasting(s *share, n int64) bool {
	if s.account.Public {
		return b.public.fitsLasting(&s.use, n) && b.all.fitsLasting(&b.public.use, n)
	}
	return b.all.fitsLasting(&s.use, n)
}

// mayExceed reports whether a waiter may exceed the share of its account. If waiting claims hold the whole share, none of them
// would ever release memory otherwise.
func (b *Budget) mayExceed(w *waiter) bool {
	s := w.claim.share
	if s.account.Public && b.public.used+w.bytes > b.public.forLarge() {
		return false
	}
	return s.forRequests()-s.idle <= floor && b.all.used+w.bytes <= b.all.size
}

// grant wakes the waiters for which there is room.
func (b *Budget) grant() {
	for i := 0; i < len(b.waiting); {
		w := b.waiting[i]
		switch {
		case w.claim.ended:
		case b.mayExceed(w), b.fits(w.claim.share, w.bytes):
			w.claim.add(w.bytes)
		default:
			i++
			continue
		}

		b.remove(i)
		close(w.done)
	}
}

func (b *Budget) remove(i int) {
	w := b.waiting[i]
	w.claim.share.waiting--
	w.claim.share.idle -= w.idle
	b.waiting = slices.Delete(b.waiting, i, i+1)
}

type claimKey struct{}

// With returns a context for the request of a claim.
func With(ctx context.Context, c *Claim) context.Context {
	return context.WithValue(ctx, claimKey{}, c)
}

// From returns the claim of a request, or nil.
func From(ctx context.Context) *Claim {
	c, _ := ctx.Value(claimKey{}).(*Claim)
	return c
}
