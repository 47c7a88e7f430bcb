package conn

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// minRefreshInterval is the minimum time between two fetches of the cluster map, so that retrying clients do not overload a
// cluster that is already in trouble.
const minRefreshInterval = 50 * time.Millisecond

const (
	// maxFanout is the number of nodes that a normal fetch asks in parallel.
	maxFanout  = 5
	mapTimeout = 2 * time.Second
	// mapGrace is how long a fetch waits for other nodes after the first response. Later responses are used by the next fetch.
	mapGrace = 50 * time.Millisecond
)

// refresh fetches the cluster map and updates the routes. Concurrent callers share one fetch, as with singleflight.
func (c *Conn) refresh(ctx context.Context) error {
	requestedAt := time.Now()
	select {
	case c.refreshing <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-c.refreshing }()

	// A fetch that finished while this caller waited for the lock is recent enough.
	c.mu.Lock()
	fresh := c.refreshedAt.After(requestedAt)
	age := time.Since(c.refreshedAt)
	c.mu.Unlock()

	if fresh {
		return nil
	}

	if age < minRefreshInterval {
		if err := sleep.For(ctx, minRefreshInterval-age); err != nil {
			return err
		}
	}

	addrs := c.nextFetchTargets()
	maps, err := c.fetchMaps(ctx, addrs)
	if len(maps) > 0 && !slices.ContainsFunc(maps, c.isOwn) {
		maps, err = c.confirmReplacement(ctx, maps)
	}

	if len(maps) == 0 {
		if ctx.Err() == nil { // do not mark nodes as unresponsive if the caller canceled or timed out
			for _, addr := range addrs {
				c.unresponsive.add(addr) // so that the next fetch asks others
			}
		}
		return err
	}

	if slices.ContainsFunc(maps, c.isOwn) {
		maps = c.withLateMaps(maps)
	}

	c.updateRoutes(maps)
	return nil
}

// nextFetchTargets returns the addresses for the next fetch: the best candidates, plus one of the rest in round-robin order. The
// rotation guarantees progress when the best candidates are all dead or have stale maps. The caller must hold c.refreshing.
func (c *Conn) nextFetchTargets() []string {
	addrs := c.candidates(c.routes.Load().addrs)
	if len(addrs) <= maxFanout {
		return addrs
	}

	best := addrs[:maxFanout-1]
	others := addrs[maxFanout-1:]
	c.fetches++
	return append(slices.Clip(best), others[c.fetches%len(others)])
}

// maxMapAge is the interval of the periodic refresh. watchNodes reacts sooner, but the node that it watches may be partitioned
// or run an older version.
const maxMapAge = 15 * time.Second

// refreshSoon asks refreshLoop to fetch the cluster map. It does not block.
func (c *Conn) refreshSoon() { c.refreshRequested.Signal() }

// refreshLoop refreshes the cluster map when it is older than maxMapAge or refreshSoon was called, until the Conn is closed. If
// the client started offline, it first waits for the cluster.
func (c *Conn) refreshLoop(ctx context.Context) {
	for c.CheckOnline() != nil && c.waitForCluster(ctx, -1) != nil {
		if sleep.For(ctx, maxMapAge) != nil { // the credential was rejected, but may be rotated
			return
		}
	}

	for {
		c.mu.Lock()
		age := time.Since(c.refreshedAt)
		c.mu.Unlock()

		if age >= maxMapAge {
			_ = c.refresh(ctx) // on an error, the next round tries again
			age = 0
		}

		c.retireFormerNodes()
		select {
		case <-ctx.Done():
			return
		case <-c.refreshRequested:
			_ = c.refresh(ctx) // on an error, the next frame response requests another refresh
		case <-time.After(maxMapAge - age + rand.N(maxMapAge/4)): // jitter avoids a thundering herd
		}
	}
}

// fetchMaps asks several nodes for the cluster map in parallel, because any single node may be partitioned and have a stale one.
// The error is never nil, and is meaningful only if no usable map is returned. An authentication or permission error takes precedence
// over other errors.
func (c *Conn) fetchMaps(ctx context.Context, addrs []string) (maps []*pb.ClusterMapResponse, fetchErr error) {
	results := make(chan mapResult, len(addrs))
	for _, addr := range addrs {
		c.Go(func(context.Context) { results <- c.fetchFromNode(ctx, addr) })
	}

	awaited := slices.Clone(addrs)
	fetchErr = errors.New("fetch the cluster map")
	var grace <-chan time.Time
	for range addrs {
		select {
		case res := <-results:
			awaited = slices.DeleteFunc(awaited, func(addr string) bool { return addr == res.addr })
			if res.err != nil {
				if IsAuthError(res.err) {
					fetchErr = res.err
				} else if !IsAuthError(fetchErr) {
					fetchErr = fmt.Errorf("%w; %w", fetchErr, res.err)
				}
				continue
			}

			maps = append(maps, res.m)
			if grace == nil && c.isOwn(res.m) {
				grace = time.After(mapGrace)
			}
		case <-grace:
			return maps, fetchErr
		case <-ctx.Done():
			if !IsAuthError(fetchErr) {
				fetchErr = fmt.Errorf("%w; waiting for %v: %w", fetchErr, awaited, ctx.Err())
			}
			return maps, fetchErr
		case <-c.Done():
			return nil, ErrClosed
		}
	}

	return maps, fetchErr
}

type mapResult struct {
	addr string
	m    *pb.ClusterMapResponse
	err  error
}

// fetchFromNode asks one node for the cluster map and stores the response in c.received. The request continues after ctx is canceled,
// because the only nodes that know the new leader may be too distant to respond within the fetch.
func (c *Conn) fetchFromNode(ctx context.Context, addr string) mapResult {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), mapTimeout)
	defer cancel()

	stop := context.AfterFunc(c.ctx, cancel)
	defer stop()

	before := c.ClusterID()
	m, err := c.callClusterMap(ctx, addr)
	switch {
	case isNoResponse(err):
		c.probe(addr)
	case err == nil && c.isOwn(m):
		c.reachability.set(addr, true)
	case err == nil:
		c.reachability.forgetResponse(addr) // a node of another cluster is no relay
	}

	switch denial := AsAuthError(err); {
	case denial != nil:
		err = denial
	case err != nil:
		err = fmt.Errorf("%s: %w", addr, c.withAdvice(err))
	case c.isOwn(m) || c.ClusterID() == before: // otherwise m is from the cluster that the client has just left
		c.received.put(addr, m)
	}

	return mapResult{addr, m, err}
}

func (c *Conn) callClusterMap(ctx context.Context, addr string) (*pb.ClusterMapResponse, error) {
	conn, err := c.node(addr)
	if err != nil {
		return nil, err
	}

	m, err := pb.NewDataClient(conn).ClusterMap(ctx, &pb.ClusterMapRequest{})
	if err != nil {
		return m, err
	}
	if len(m.Shards) == 0 {
		return m, errors.New("the node has no shard map yet")
	}

	// A node that still has the cluster ID from before a recovery would serve stale data.
	if clusterid.Replaces(c.ClusterID(), m.ClusterId) {
		c.excluded.Store(addr, true)
		c.redial(addr)
		return m, errors.New("the cluster was recovered without this node")
	}

	c.excluded.Delete(addr)
	return m, nil
}

// withLateMaps returns the fresh maps plus those that arrived after an earlier fetch had stopped waiting. It drops the maps of
// other clusters and remembers those clusters as foreign. At least one fresh map must belong to the client's cluster. The caller
// must hold c.refreshing.
func (c *Conn) withLateMaps(fresh []*pb.ClusterMapResponse) []*pb.ClusterMapResponse {
	maps := slices.DeleteFunc(fresh, func(m *pb.ClusterMapResponse) bool { return !c.isOwn(m) })
	for _, r := range c.received.take() {
		isStale := time.Since(r.at) > mapTimeout || clusterid.Replaces(c.ClusterID(), r.m.ClusterId)
		switch {
		case !c.isOwn(r.m):
			c.foreignOrigins[originOf(r.m)] = true
			c.avoid(r.addr)
		case !isStale && !slices.Contains(maps, r.m):
			maps = slices.Insert(maps, 0, r.m) // at the front, because for equal Raft terms the last map in the list wins
		}
	}
	return maps
}

// receivedMaps buffers the latest map from each address until a fetch takes it.
type receivedMaps struct {
	mu   sync.Mutex
	list []receivedMap
}

type receivedMap struct {
	addr string
	at   time.Time
	m    *pb.ClusterMapResponse
}

func (r *receivedMaps) put(addr string, m *pb.ClusterMapResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.list = slices.DeleteFunc(r.list, func(old receivedMap) bool { return old.addr == addr })
	r.list = append(r.list, receivedMap{addr, time.Now(), m})
}

func (r *receivedMaps) take() []receivedMap {
	r.mu.Lock()
	defer r.mu.Unlock()
	list := r.list
	r.list = nil
	return list
}
