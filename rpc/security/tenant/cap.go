package tenant

import (
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Cap is a limit on a stored resource that all tenants share. A client with a grant for the whole area may fill it. A tenant's
// usage may not exceed the remaining free capacity, so one tenant can use at most half of the limit and capacity remains for
// others.
type Cap struct {
	Max int64
	// Unit is a plural noun and Advice says how to free capacity. Both appear in error messages.
	Unit, Advice string
}

// Use is how much of a Cap is in use.
type Use struct {
	// All is the total usage. It includes Own, the usage of the resources that the client owns (see Names.Owns).
	All, Own int64
	// More is the amount that the request would add. It is negative if the request frees capacity.
	More int64
}

// Add adds n to the total usage, and to the client's usage if own is true.
func (u *Use) Add(n int64, own bool) {
	u.All += n
	if own {
		u.Own += n
	}
}

// Check returns an fsm.Exhausted error if adding u.More would exceed the limit or the client's fair share.
func (c Cap) Check(caller Names, u Use) error {
	free := c.Max - u.All - u.More
	switch {
	case u.More <= 0:
		return nil
	case free < 0:
		return fsm.Errorf(fsm.Exhausted, "the cluster would have more than %d %s: %s", c.Max, c.Unit, c.Advice)
	case !caller.All() && u.Own+u.More > free:
		return fsm.Errorf(fsm.Exhausted, "the names of this client would have %d %s, more than is left for others: %s", u.Own+u.More, c.Unit, c.Advice)
	}
	return nil
}

// Semaphore limits a resource that clients hold temporarily on one node, such as long polls. An authenticated principal can take
// a concurrency slot only while it holds fewer slots than are still free. Public principals share at most three quarters of the slots
// under the same rule. It is safe for concurrent use.
type Semaphore struct {
	Max int64
	// MaxPerPublic further limits each public credential, such as a ticket. 0 means no further limit.
	MaxPerPublic int64

	mu        sync.Mutex
	used      int64
	public    int64 // the part of used that public principals hold
	byAccount map[access.Account]int64
}

// Take acquires a concurrency slot for p without blocking. If ok is true, the caller must call release.
func (c *Semaphore) Take(p *access.Principal) (release func(), ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !c.canAcquire(p) {
		return nil, false
	}
	c.add(p, 1)
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.add(p, -1)
	}, true
}

func isPublic(p *access.Principal) bool { return p != nil && p.Public }

func (c *Semaphore) canAcquire(p *access.Principal) bool {
	free := c.Max - c.used
	if isPublic(p) {
		free = min(free, c.Max-c.Max/4-c.public)
	}

	own := c.byAccount[p.Account()]
	switch {
	case free <= 0:
		return false
	case !p.HasCredential(): // no per-account limit, because this principal represents many clients
		return true
	case isPublic(p) && c.MaxPerPublic > 0 && own >= c.MaxPerPublic:
		return false
	}
	return own < free
}

func (c *Semaphore) add(p *access.Principal, n int64) {
	c.used += n
	if isPublic(p) {
		c.public += n
	}

	if c.byAccount == nil {
		c.byAccount = make(map[access.Account]int64)
	}
	account := p.Account()
	c.byAccount[account] += n
	if c.byAccount[account] == 0 {
		delete(c.byAccount, account)
	}
}

// Used returns the number of concurrency slots in use.
func (c *Semaphore) Used() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.used
}
