package conn

import (
	"context"
	"errors"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
)

var errForeignCluster = errors.New("fetch the cluster map: only nodes of another cluster have answered")

func originOf(m *pb.ClusterMapResponse) string { return clusterid.Parse(m.ClusterId).Origin }

// isOwn reports whether a map belongs to the client's cluster, before or after a recovery. A client without a cluster takes any.
func (c *Conn) isOwn(m *pb.ClusterMapResponse) bool {
	own := c.ClusterID()
	return own == "" || clusterid.Parse(own).Origin == originOf(m)
}

// confirmReplacement returns the maps to use after only other clusters have answered. Such a cluster may have replaced the
// client's, as after a restore. It has not if both ever ran at the same time. The caller must hold c.refreshing.
func (c *Conn) confirmReplacement(ctx context.Context, foreign []*pb.ClusterMapResponse) ([]*pb.ClusterMapResponse, error) {
	foreign = slices.DeleteFunc(foreign, func(m *pb.ClusterMapResponse) bool { return c.foreignOrigins[originOf(m)] })
	if len(foreign) == 0 {
		return nil, errForeignCluster
	}

	// A fetch asks only some of the members.
	maps, err := c.fetchMaps(ctx, c.routes.Load().addrs)
	switch {
	case slices.ContainsFunc(maps, c.isOwn):
		return maps, nil
	case ctx.Err() != nil: // a member might still answer
		c.refreshSoon() // without a caller's deadline
		return nil, err
	}

	c.received.take() // the old cluster's maps must not make it a neighbour of the new one
	return foreign, nil
}

// clusterHeader names the client's cluster in each call and stream. Between two fetches of the map, the address of a member may
// pass to a node of another cluster.
type clusterHeader struct{ c *Conn }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (h clusterHeader) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{pb.HeaderCluster: h.c.ClusterID()}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (clusterHeader) RequireTransportSecurity() bool { return false }
