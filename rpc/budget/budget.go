// Package budget shares out a node's memory for requests in progress among the principals that send them.
//
// A principal may use as much as it leaves free. So one principal gets half of the budget, two get a third each, and
// there is always room for another. This is the dynamic threshold of Choudhury and Hahne, "Dynamic Queue Length
// Thresholds for Shared-Memory Packet Switches".
package budget

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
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
	size int64

	mu      sync.Mutex
	used    int64
	lasting int64             // the part of used that TryLasting has counted
	shares  map[string]*share // of the principals with claims
	waiting []*waiter         // oldest claim first
	claims  uint64            // so far
	refused uint64
}

// share is the use of one principal.
type share struct {
	principal string
	claims    int
	used      int64
	waiting   int
	idle      int64 // the part of used that belongs to waiting claims
	lasting   int64 // the part of used that TryLasting has counted
}

// waiter is a reservation that waits for room.
type waiter struct {
	claim   *Claim
	bytes   int64
	idle    int64 // its part of share.idle
	granted chan struct{}
}

// New returns a budget of the given size in bytes.
func New(size int64) *Budget { return &Budget{size: size, shares: make(map[string]*share)} }

// Usage describes a budget at one moment. Sizes are in bytes.
type Usage struct {
	Size, Used int64
	// Largest is the use of the principal that uses most.
	Largest int64
	// Refused is the number of reservations that were refused so far.
	Refused uint64
}

// Usage returns the current use.
func (b *Budget) Usage() Usage {
	b.mu.Lock()
	defer b.mu.Unlock()
	u := Usage{Size: b.size, Used: b.used, Refused: b.refused}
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
}

// Begin returns an empty claim of a principal. The caller must call End.
func (b *Budget) Begin(principal string) *Claim {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.claims++
	return &Claim{budget: b, share: b.join(principal), number: b.claims}
}

// Sibling returns another empty claim of the same principal. The caller must call End.
func (c *Claim) Sibling() *Claim {
	if c == nil {
		return nil
	}
	c.budget.mu.Lock()
	principal := c.share.principal
	c.budget.mu.Unlock()
	return c.budget.Begin(principal)
}

// join returns the share for another claim of a principal.
func (b *Budget) join(principal string) *share {
	s := b.shares[principal]
	if s == nil {
		s = &share{principal: principal}
		b.shares[principal] = s
	}
	s.claims++
	return s
}

// leave releases the memory of the claim, and takes it from its share.
func (c *Claim) leave() {
	c.add(-c.held)
	c.share.lasting -= c.lasting
	c.budget.lasting -= c.lasting
	c.lasting = 0
	c.share.claims--
	if c.share.claims == 0 {
		delete(c.budget.shares, c.share.principal)
	}
}

// MoveTo makes the claim count against another principal, after the request has been authenticated. The claim must not
// be waiting.
func (c *Claim) MoveTo(principal string) {
	if !c.lock() {
		return
	}
	defer c.budget.mu.Unlock()
	held := c.held
	c.leave()
	c.share = c.budget.join(principal)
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
	if !b.fits(c.share, n) {
		b.refused++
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
	b, s := c.budget, c.share
	defer b.mu.Unlock()
	if !b.fits(s, n) || s.lasting+n > max(floor, b.forStreams()-(b.lasting+n)) {
		b.refused++
		return ErrFull
	}
	c.add(n)
	c.lasting += n
	s.lasting += n
	b.lasting += n
	return nil
}

// Reserve is like Try, but waits briefly for room. If the claim would become so large that there can never be room, it
// returns an error with the code fsm.Invalid.
func (c *Claim) Reserve(ctx context.Context, n int64) error {
	w, err := c.enqueue(n)
	if w == nil {
		return err
	}
	timeout := time.NewTimer(maxWait)
	defer timeout.Stop()
	select {
	case <-w.granted:
		return nil
	case <-timeout.C:
	case <-ctx.Done():
	}
	b := c.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	i := slices.Index(b.waiting, w)
	if i < 0 { // granted meanwhile
		return nil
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
	b, s := c.budget, c.share
	defer b.mu.Unlock()
	switch most := b.forLarge() / 2; {
	case c.held+n > most:
		b.refused++
		return nil, fsm.Errorf(fsm.Invalid, "the request needs more than the %d MiB of memory that this node gives to one request: "+
			"split it, or raise --memory", most>>20)
	case b.fits(s, n):
		c.add(n)
		return nil, nil
	case s.waiting >= maxWaiting:
		b.refused++
		return nil, ErrFull
	}
	w := &waiter{claim: c, bytes: n, idle: c.held, granted: make(chan struct{})}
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
	c.held += n
	c.share.used += n
	c.budget.used += n
}

func (b *Budget) forLarge() int64 { return b.size / 4 * 3 }

func (b *Budget) forStreams() int64 { return b.size / 3 * 2 }

// forRequests returns the use without that of idle streams, which have a threshold of their own. Otherwise the streams of
// others could leave a principal with streams no room for requests.
func (s *share) forRequests() int64 { return s.used - s.lasting }

// fits reports whether the requests of a principal would still use no more than it leaves free.
func (b *Budget) fits(s *share, n int64) bool {
	if n > Small {
		return s.forRequests()+n <= b.forLarge()-(b.used+n)
	}
	return s.forRequests()+n <= max(floor, b.size-(b.used+n))
}

// grant wakes the waiters for which there is room.
func (b *Budget) grant() {
	for i := 0; i < len(b.waiting); {
		w := b.waiting[i]
		s := w.claim.share
		// If waiting claims hold the whole share, none of them would ever release memory. So the oldest may exceed it.
		stuck := s.forRequests()-s.idle <= floor && b.used+w.bytes <= b.size
		if !stuck && !w.claim.ended && !b.fits(s, w.bytes) {
			i++
			continue
		}
		b.remove(i)
		if !w.claim.ended {
			w.claim.add(w.bytes)
		}
		close(w.granted)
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
