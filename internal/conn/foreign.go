package conn

import (
	"context"
	"errors"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

var errForeignCluster = errors.New("fetch the cluster map: only nodes of another cluster responded")

// originOf returns the part of a cluster map's cluster ID that stays the same across recoveries.
func originOf(m *pb.ClusterMapResponse) string { return clusterid.Parse(m.ClusterId).Origin }

// isOwn reports whether a map belongs to the client's cluster, before or after a recovery. A client that has not yet seen a
// cluster accepts any map.
func (c *Conn) isOwn(m *pb.ClusterMapResponse) bool {
	own := c.ClusterID()
	return own == "" || clusterid.Parse(own).Origin == originOf(m)
}

// confirmReplacement decides which maps to use when only nodes of other clusters have responded. Another cluster may have
// replaced the client's, for example after a restore, and then the client should follow it. A cluster that was ever seen running
// at the same time as the client's is not a replacement. The caller must hold c.refreshing.
func (c *Conn) confirmReplacement(ctx context.Context, foreign []*pb.ClusterMapResponse) ([]*pb.ClusterMapResponse, error) {
	foreign = slices.DeleteFunc(foreign, func(m *pb.ClusterMapResponse) bool { return c.foreignOrigins[originOf(m)] })
	if len(foreign) == 0 {
		return nil, errForeignCluster
	}

	// A normal fetch asks only a few members. Ask all of them before concluding that the cluster is gone.
	members, _ := partition(c.routes.Load().addrs, c.mayDial)
	maps, err := c.fetchMaps(ctx, members)
	switch {
	case slices.ContainsFunc(maps, c.isOwn):
		return maps, nil
	case ctx.Err() != nil: // a member might still respond
		c.refreshSoon() // try again without the caller's deadline
		return nil, err
	}

	c.received.take() // discard the old cluster's maps: they would get it marked as foreign, and the client could never return
	return foreign, nil
}

// clusterHeader adds the client's cluster ID to each call and stream, so that nodes of other clusters reject them. A member's
// address can be reassigned to such a node between two refreshes.
type clusterHeader struct{ c *Conn }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (h clusterHeader) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{pb.HeaderCluster: h.c.ClusterID()}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (clusterHeader) RequireTransportSecurity() bool { return false }
