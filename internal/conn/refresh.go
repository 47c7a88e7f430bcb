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

// minRefreshInterval is the minimum time between two fetches of the cluster map, so that clients do not overload a cluster in
// trouble.
const minRefreshInterval = 50 * time.Millisecond

const (
	// maxFanout is the maximum number of nodes that are asked for the map at the same time.
	maxFanout  = 5
	mapTimeout = 2 * time.Second
	// mapGrace is how long to wait for other nodes after the first answer. Later answers count in the next fetch.
	mapGrace = 50 * time.Millisecond
)

// refresh fetches the cluster map. Concurrent callers share one fetch.
func (c *Conn) refresh(ctx context.Context) error {
	asked := time.Now()
	select {
	case c.refreshing <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}

	defer func() { <-c.refreshing }()
	c.mu.Lock()
	fresh := c.refreshedAt.After(asked)
	since := time.Since(c.refreshedAt)
	c.mu.Unlock()

	if fresh {
		return nil
	}

	if since < minRefreshInterval {
		if err := sleep.For(ctx, minRefreshInterval-since); err != nil {
			return err
		}
	}

	addrs := c.nextFetchTargets()
	maps, err := c.fetchMaps(ctx, addrs)
	if len(maps) > 0 && !slices.ContainsFunc(maps, c.isOwn) {
		maps, err = c.confirmReplacement(ctx, maps)
	}

	if len(maps) == 0 {
		if ctx.Err() == nil { // a short deadline says nothing about the nodes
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

// nextFetchTargets returns the addresses for a fetch of the map: the best candidates, and one of the others in turn. The best ones may
// be dead, except for a node with an old map. The caller must hold c.refreshing.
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

// maxMapAge is the age at which the cluster map is fetched again. watchNodes is faster, but the node that it watches
// may be cut off from the others, or run an older program.
const maxMapAge = 15 * time.Second

// refreshSoon makes refreshLoop fetch the cluster map.
func (c *Conn) refreshSoon() {
	select {
	case c.refreshRequested <- struct{}{}:
	default:
	}
}

// refreshLoop refreshes the cluster map when it is older than maxMapAge and after refreshSoon, until the Conn is closed.
func (c *Conn) refreshLoop(ctx context.Context) {
	for c.Offline() != nil && c.waitForCluster(ctx, -1) != nil {
		if sleep.For(ctx, maxMapAge) != nil { // the credential was refused, but it may be replaced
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
			_ = c.refresh(ctx) // on an error, the next response asks for it again
		case <-time.After(maxMapAge - age + rand.N(maxMapAge/4)): // random, so that clients do not ask at the same time
		}
	}
}

// fetchMaps asks several nodes for the cluster map. A single node might be cut off from the others and have an old map.
func (c *Conn) fetchMaps(ctx context.Context, addrs []string) (maps []*pb.ClusterMapResponse, failed error) {
	answers := make(chan mapResult, len(addrs))
	for _, addr := range addrs {
		c.Go(func(context.Context) { answers <- c.fetchFromNode(ctx, addr) })
	}

	awaited := slices.Clone(addrs)
	failed = errors.New("fetch the cluster map")
	var grace <-chan time.Time
	for range addrs {
		select {
		case a := <-answers:
			awaited = slices.DeleteFunc(awaited, func(addr string) bool { return addr == a.addr })
			if a.err != nil {
				if Denied(a.err) {
					failed = a.err
				} else if !Denied(failed) {
					failed = fmt.Errorf("%w; %w", failed, a.err)
				}
				continue
			}

			maps = append(maps, a.m)
			if grace == nil && c.isOwn(a.m) {
				t := time.NewTimer(mapGrace)
				defer t.Stop()
				grace = t.C
			}
		case <-grace:
			return maps, failed
		case <-ctx.Done():
			if !Denied(failed) {
				failed = fmt.Errorf("%w; waiting for %v: %w", failed, awaited, ctx.Err())
			}
			return maps, failed
		case <-c.Done():
			return nil, ErrClosed
		}
	}

	return maps, failed
}

type mapResult struct {
	addr string
	m    *pb.ClusterMapResponse
	err  error
}

// fetchFromNode asks one node for the map. It goes on after ctx has ended, because only distant nodes may know the new leader.
func (c *Conn) fetchFromNode(ctx context.Context, addr string) mapResult {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), mapTimeout)
	defer cancel()

	stop := context.AfterFunc(c.ctx, cancel)
	defer stop()

	before := c.ClusterID()
	m, err := c.callClusterMap(ctx, addr)
	switch denial := Denial(err); {
	case denial != nil:
		err = denial
	case err != nil:
		err = fmt.Errorf("%s: %w", addr, c.explain(err))
	case c.isOwn(m) || c.ClusterID() == before: // otherwise it is from the cluster that the client has just left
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
	if err == nil && len(m.Shards) == 0 {
		err = errors.New("the node has no shard map yet")
	}

	if err == nil && clusterid.Replaces(c.ClusterID(), m.ClusterId) {
		c.excluded.Store(addr, true)
		err = errors.New("the cluster was recovered without this node")
	} else if err == nil {
		c.excluded.Delete(addr)
	}
	return m, err
}

// withLateMaps adds the maps that arrived after an earlier fetch had stopped waiting. It drops the maps of other clusters.
// At least one fresh map must belong to the client's cluster. The caller must hold c.refreshing.
func (c *Conn) withLateMaps(fresh []*pb.ClusterMapResponse) []*pb.ClusterMapResponse {
	maps := slices.DeleteFunc(fresh, func(m *pb.ClusterMapResponse) bool { return !c.isOwn(m) })
	for _, r := range c.received.take() {
		isOutdated := time.Since(r.at) > mapTimeout || clusterid.Replaces(c.ClusterID(), r.m.ClusterId)
		switch {
		case !c.isOwn(r.m):
			c.foreignOrigins[originOf(r.m)] = true
			c.unresponsive.add(r.addr)
		case !isOutdated && !slices.Contains(maps, r.m):
			maps = slices.Insert(maps, 0, r.m) // within a term, the last map names the leader
		}
	}
	return maps
}

// receivedMaps has the last map from each address, until a fetch takes it.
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
