package conn

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// path is the way to a shard's leader.
type path struct {
	addr    string // the node to send to; empty if there is none
	relayed bool   // that node is asked to forward to the leader
}

// pathTo returns the current path to a shard's leader. It is direct unless the client cannot reach the leader or must not dial it,
// or the leader has no address of its own.
func (c *Conn) pathTo(shard uint32) path {
	r := c.routes.Load()
	leader := r.leaders[shard]
	mayBeDirect := c.mayDial(leader) && !r.shared[leader]
	if mayBeDirect && !c.reachability.isUnreachable(leader) {
		return path{addr: leader}
	}

	addrs := c.usableAddrs()
	if i := slices.IndexFunc(addrs, c.reachability.responds); i >= 0 {
		return path{addr: addrs[i], relayed: true}
	}

	// No node is known to respond, so the client itself may be offline.
	switch {
	case mayBeDirect:
		return path{addr: leader}
	case len(addrs) > 0:
		return path{addr: addrs[0], relayed: true}
	}
	return path{}
}

// mayDial reports whether Config.NoDiscovery allows a connection to addr.
func (c *Conn) mayDial(addr string) bool {
	return !c.cfg.NoDiscovery || slices.Contains(c.cfg.Addrs, addr)
}

// probe finds out in the background whether the client can reach addr, and keeps probing for as long as it cannot. The returned
// channel is closed once there is a result, or never if the Conn is closed.
func (c *Conn) probe(addr string) <-chan struct{} {
	probed, isNew := c.reachability.beginProbe(addr)
	if !isNew {
		return probed
	}

	c.Go(func(ctx context.Context) {
		defer c.reachability.endProbe(addr)
		report := sync.OnceFunc(func() { close(probed) })

		for {
			responds := c.ping(ctx, addr)
			c.reachability.set(addr, responds)
			if !responds {
				c.redial(addr)
			}

			report()
			if responds || sleep.For(ctx, healthCheckInterval) != nil {
				return
			}
			if !slices.Contains(c.candidates(c.routes.Load().addrs), addr) {
				return
			}
		}
	})
	return probed
}

// awaitProbe probes addr and waits for the result, or until ctx ends or the Conn is closed.
func (c *Conn) awaitProbe(ctx context.Context, addr string) {
	select {
	case <-c.probe(addr):
	case <-ctx.Done():
	case <-c.Done():
	}
}

// ping reports whether the node at addr responds at all. A node that is slow to execute frames does, so its clients do not add to
// its load by also sending their frames through other nodes. A node of another cluster, which rejects the check as unavailable, does
// not count.
func (c *Conn) ping(ctx context.Context, addr string) bool {
	node, err := c.node(addr)
	if err != nil {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, healthCheckInterval)
	defer cancel()

	_, err = grpc_health_v1.NewHealthClient(node).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	return status.Code(err) != codes.DeadlineExceeded && status.Code(err) != codes.Unavailable
}

// isNoResponse reports whether a gRPC call has failed without a response from the node.
func isNoResponse(err error) bool {
	s := status.Convert(err)
	hasDetails := len(s.Details()) > 0 // only errors from a node have details
	return !hasDetails && (s.Code() == codes.DeadlineExceeded || s.Code() == codes.Unavailable)
}

// avoid makes later calls prefer other nodes to the one that addr currently leads to.
func (c *Conn) avoid(addr string) {
	c.unresponsive.add(addr)
	c.redial(addr)
}

// mayBeLoadBalancer reports whether addr is a configured address that no node advertises, or one that several nodes advertise.
func (c *Conn) mayBeLoadBalancer(addr string) bool {
	r := c.routes.Load()
	isOnlyConfigured := slices.Contains(c.cfg.Addrs, addr) && !slices.Contains(r.addrs, addr)
	return isOnlyConfigured || r.shared[addr]
}

// redial replaces the connection to addr if it may be a load balancer, where only a new connection can reach another node.
func (c *Conn) redial(addr string) {
	if !c.mayBeLoadBalancer(addr) {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	// In other states, gRPC is already redialing.
	conn := c.conns[addr]
	if c.closed || conn == nil || conn.GetState() != connectivity.Ready {
		return
	}

	// Retired connections stay open for a while, so back off while all nodes fail. The delay also keeps a health check of the previous
	// connection from retiring its successor.
	if time.Since(c.redialedAt) < time.Duration(c.retired)*healthCheckInterval {
		return
	}

	if s := c.streams[addr]; s != nil {
		s.cancel() // its frames are retried on the new connection
	}
	c.redialedAt = time.Now()
	c.retireLocked(addr)
}

// reachability records which addresses the client can reach. An address has no result until it has returned a cluster map or has
// been probed. It is safe for concurrent use.
type reachability struct {
	mu      sync.Mutex
	results map[string]bool          // whether the address responded last time
	probes  map[string]chan struct{} // running probes; see Conn.probe
}

func newReachability() *reachability {
	return &reachability{results: make(map[string]bool), probes: make(map[string]chan struct{})}
}

func (r *reachability) set(addr string, responds bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.results[addr] = responds
}

func (r *reachability) responds(addr string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.results[addr]
}

func (r *reachability) isUnreachable(addr string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	responds, known := r.results[addr]
	return known && !responds
}

// forgetResponse forgets that addr has responded. A negative result stays for as long as its probe runs.
func (r *reachability) forgetResponse(addr string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.results[addr] {
		delete(r.results, addr)
	}
}

// retain forgets the results of all addresses but the given ones.
func (r *reachability) retain(addrs []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.results, func(addr string, _ bool) bool { return !slices.Contains(addrs, addr) })
}

// beginProbe returns the channel of the probe of addr, and whether the caller must run that probe.
func (r *reachability) beginProbe(addr string) (probed chan struct{}, isNew bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if running := r.probes[addr]; running != nil {
		return running, false
	}

	r.probes[addr] = make(chan struct{})
	return r.probes[addr], true
}

// endProbe forgets a negative result too, because nothing would correct it without a probe.
func (r *reachability) endProbe(addr string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	delete(r.probes, addr)
	if !r.results[addr] {
		delete(r.results, addr)
	}
}

// partition returns the addresses for which f is true and the others, both in their original order.
func partition(addrs []string, f func(addr string) bool) (matching, others []string) {
	for _, addr := range addrs {
		if f(addr) {
			matching = append(matching, addr)
		} else {
			others = append(others, addr)
		}
	}
	return matching, others
}
