package strangers

import "net/netip"

// Proxied is a request that a trusted proxy forwards. The proxy's connection carries requests of many clients, with and without
// credentials, so the limits per address apply to each request instead of the connection.
//
// All methods may be called on nil, which stands for a request that has no such limits.
type Proxied struct {
	listener *Listener
	client   netip.Addr // as returned by keyOf

	// Guarded by listener.mu.
	holdsSlot bool
	trusted   bool
}

// BeginProxied charges a request that arrived on c to the client that the proxy names. It returns false if that client is over
// its limit.
//
// If usesConnection is true, the request occupies a connection of the proxy, as with HTTP/1. It then also counts as an
// unauthenticated connection of the client until Trust or End is called.
func (c *Conn) BeginProxied(client netip.Addr, usesConnection bool) (*Proxied, bool) {
	l := c.l
	key, limited := l.keyOf(client)
	if !limited {
		return nil, true
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	if usesConnection && l.proxied[key] >= l.maxPerAddress() {
		l.refused("connections")
		return nil, false
	}
	if !l.charge(&address{key: key}, 1) {
		l.refused("rate")
		return nil, false
	}

	if usesConnection {
		l.proxied[key]++
	}
	return &Proxied{listener: l, client: key, holdsSlot: usesConnection}, true
}

// Trust records that the credential of the request was accepted, and refunds the request to its client.
func (p *Proxied) Trust() {
	if p == nil {
		return
	}

	l := p.listener
	l.mu.Lock()
	defer l.mu.Unlock()

	if !p.trusted {
		p.trusted = true
		l.charge(&address{key: p.client}, -1)
	}
	p.releaseSlot()
}

// End is called when the request has finished.
func (p *Proxied) End() {
	if p == nil {
		return
	}

	p.listener.mu.Lock()
	defer p.listener.mu.Unlock()
	p.releaseSlot()
}

// releaseSlot stops counting the request as a connection. The caller holds listener.mu.
func (p *Proxied) releaseSlot() {
	if !p.holdsSlot {
		return
	}
	p.holdsSlot = false

	counts := p.listener.proxied
	counts[p.client]--
	if counts[p.client] == 0 {
		delete(counts, p.client)
	}
}
