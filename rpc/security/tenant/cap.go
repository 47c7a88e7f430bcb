package tenant

import (
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Cap limits something that all tenants store together. A caller with the whole area may fill it. A tenant may use as
// much as it leaves free, so one tenant gets half, and there is always room for another.
type Cap struct {
	Max int64
	// Unit is a noun in the plural, and Advice says how to make room.
	Unit, Advice string
}

// Use is how much of a Cap is in use.
type Use struct {
	// All includes Own, the part under the names of the caller.
	All, Own int64
	// More is what a request would add. It is negative if the request makes room.
	More int64
}

// Add counts something that is stored.
func (u *Use) Add(n int64, own bool) {
	u.All += n
	if own {
		u.Own += n
	}
}

// Check returns an error with the code fsm.Exhausted if a caller may not add u.More.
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

// Semaphore limits things that clients hold on one node for a while, such as long polls. A principal with a credential may
// hold as many as it leaves free. Public principals divide at most three quarters of the places by the same rule. It is safe for
// concurrent use.
type Semaphore struct {
	Max int64
	// MaxPerPublic further limits each public credential, such as a ticket. 0 means no further limit.
	MaxPerPublic int64

	mu        sync.Mutex
	used      int64
	public    int64 // the part of used that public principals hold
	byAccount map[access.Account]int64
}

// Take takes a place, if there is one for p. The caller must then call release.
func (c *Semaphore) Take(p *access.Principal) (release func(), ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !c.hasRoomFor(p) {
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

func (c *Semaphore) hasRoomFor(p *access.Principal) bool {
	free := c.Max - c.used
	if isPublic(p) {
		free = min(free, c.Max-c.Max/4-c.public)
	}

	own := c.byAccount[p.Account()]
	switch {
	case free <= 0:
		return false
	case !p.HasCredential(): // it stands for many clients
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

// Used returns the number of places that are taken.
func (c *Semaphore) Used() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.used
}
