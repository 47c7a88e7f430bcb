package preauth

import "net/netip"

// Request is a request that counts against the limits of its client's address until its own credential is accepted. It is used on the
// connections of proxies and public clients, where one authenticated request does not make the next one trustworthy.
//
// A nil *Request is valid, and represents a request that is exempt from these limits.
type Request struct {
	listener *Listener
	client   netip.Addr // as returned by keyOf

	// Guarded by listener.mu.
	holdsSlot bool // the request is counted in listener.proxied
	refunded  bool // Trust has refunded the request to the rate limit
}

// BeginRequest charges a request that arrived on c to the client's rate limit. If needsSlot is true, the request occupies a
// proxy's connection, and also counts as one of the client's unauthenticated connections until Release or Trust is called.
//
// If the client is over a limit, BeginRequest calls isExempt without holding a lock, and returns false unless the request is
// exempt.
func (c *Conn) BeginRequest(client netip.Addr, needsSlot bool, isExempt func() bool) (*Request, bool) {
	key, limited := c.l.keyOf(client)
	if !limited {
		return nil, true
	}

	request := &Request{listener: c.l, client: key, holdsSlot: needsSlot}
	exceeded := request.charge()
	if exceeded == "" {
		return request, true
	}
	if isExempt() {
		return nil, true
	}

	c.l.onReject(exceeded)
	return nil, false
}

// charge counts the request. It returns the name of the exceeded limit, or "" on success.
func (r *Request) charge() (exceeded string) {
	l := r.listener
	l.mu.Lock()
	defer l.mu.Unlock()

	if r.holdsSlot && l.proxied[r.client] >= l.maxPerAddress() {
		return "connections"
	}
	if !l.charge(&address{key: r.client}, 1) {
		return "rate"
	}

	if r.holdsSlot {
		l.proxied[r.client]++
	}
	return ""
}

// Trust records that the credential of the request was accepted. It refunds the request to the client's rate limit, and calls Release.
func (r *Request) Trust() {
	if r == nil {
		return
	}
	r.Release()

	l := r.listener
	l.mu.Lock()
	defer l.mu.Unlock()

	if !r.refunded {
		r.refunded = true
		l.charge(&address{key: r.client}, -1)
	}
}

// Release stops counting the request as one of the client's unauthenticated connections. It must be called when the request has
// finished, and may be called earlier.
func (r *Request) Release() {
	if r == nil {
		return
	}

	l := r.listener
	l.mu.Lock()
	defer l.mu.Unlock()

	if !r.holdsSlot {
		return
	}
	r.holdsSlot = false

	l.proxied[r.client]--
	if l.proxied[r.client] == 0 {
		delete(l.proxied, r.client)
	}
}
