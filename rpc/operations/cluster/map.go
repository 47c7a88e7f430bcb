package cluster

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// ClusterMap returns the nodes, the shards and their leaders. SDKs use it to find the leader of a shard.
func (s *service) ClusterMap(context.Context, *pb.ClusterMapRequest) (*pb.ClusterMapResponse, error) {
	t := s.node.Topology()
	resp := &pb.ClusterMapResponse{ClusterId: t.Cluster.ID, Epoch: t.Cluster.Epoch}
	for _, n := range t.Members() {
		resp.Nodes = append(resp.Nodes, nodeInfo(s.node, &n))
	}

	for i := range t.Shards {
		resp.Shards = append(resp.Shards, shardInfo(s.node, &t.Shards[i]))
	}
	return resp, nil
}

func nodeInfo(n Node, record *catalog.Node) *pb.NodeInfo {
	state := "up"
	switch {
	case record.State != catalog.Active:
		state = string(record.State)
	case !n.Alive(record.ID):
		state = "down"
	}
	return &pb.NodeInfo{NodeId: record.ID, Name: record.Name, GrpcAddr: record.GRPC, HttpAddr: record.HTTP, Zone: record.Zone, State: state, Level: uint32(record.Level), NoLeaders: record.NoLeaders}
}

func shardInfo(n Node, shard *catalog.Shard) *pb.ShardInfo {
	info := &pb.ShardInfo{Shard: shard.ID, FirstSlot: uint32(shard.First), LastSlot: uint32(shard.Last)}
	if id, term, ok := n.Leader(shard.ID); ok {
		info.Leader = id
		info.Term = term
	}

	for _, replica := range shard.Replicas {
		info.Replicas = append(info.Replicas, &pb.ReplicaInfo{NodeId: replica.Node, ReplicaId: replica.ID(), Role: string(replica.Role)})
	}
	return info
}
