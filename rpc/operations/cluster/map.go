package cluster

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ClusterMap returns the nodes, the shards and their leaders. SDKs use it to find the leader of a shard.
func (s *service) ClusterMap(context.Context, *pb.ClusterMapRequest) (*pb.ClusterMapResponse, error) {
	t := s.node.Topology()
	if t == nil {
		return nil, serve.ErrNoTopology
	}

	resp := &pb.ClusterMapResponse{ClusterId: t.Cluster.ID, Epoch: t.Cluster.Epoch}
	for i := range t.Nodes {
		if t.Nodes[i].State != catalog.Removed {
			resp.Nodes = append(resp.Nodes, nodeInfo(s.node, &t.Nodes[i]))
		}
	}

	for i := range t.Shards {
		resp.Shards = append(resp.Shards, shardInfo(s.node, &t.Shards[i]))
	}
	return resp, nil
}

func nodeInfo(n Node, c *catalog.Node) *pb.NodeInfo {
	state := "up"
	switch {
	case c.State != catalog.Active:
		state = string(c.State)
	case !n.Alive(c.ID):
		state = "down"
	}
	return &pb.NodeInfo{NodeId: c.ID, Name: c.Name, GrpcAddr: c.GRPC, HttpAddr: c.HTTP, Zone: c.Zone, State: state, Level: uint32(c.Level), NoLeaders: c.NoLeaders}
}

func shardInfo(n Node, c *catalog.Shard) *pb.ShardInfo {
	r := &pb.ShardInfo{Shard: c.ID, FirstSlot: uint32(c.First), LastSlot: uint32(c.Last)}
	if id, term, ok := n.Leader(c.ID); ok {
		r.Leader = id
		r.Term = term
	}

	for _, x := range c.Replicas {
		r.Replicas = append(r.Replicas, &pb.ReplicaInfo{NodeId: x.Node, ReplicaId: x.ID(), Role: string(x.Role)})
	}
	return r
}
