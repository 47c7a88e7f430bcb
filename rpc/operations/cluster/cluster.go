// Package cluster is the service that operators use to inspect and manage a cluster: status, health, drains, removals and splits. It
// also gives SDKs the cluster map. The interfaces in node.go describe what it needs from a node.
//
// Status and health are computed from a survey (survey.go), a point-in-time view assembled from the status that each node reports.
// Each health check is a method of survey that returns advice: messages that tell the operator what is wrong and what to do.
package cluster

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/frames"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// service implements holdfast.v1.Cluster and the unary part of holdfast.v1.Data. The methods that change the cluster
// are in operate.go, leaders.go, time.go and purge.go.
type service struct{ node Node }

// Services lists the gRPC services that do not belong to a data type.
var Services = []protoreflect.FullName{"holdfast.v1.Cluster", "holdfast.v1.Data"}

// Type declares the operations of Services. Any principal may open a frame stream, because each operation in a frame is authorized
// separately.
func Type(n Node, f *frames.Server) *serve.Type {
	s := &service{n}
	return &serve.Type{Area: access.Cluster, Services: Services, Open: func(env serve.Env) (*serve.Service, error) {
		registerWarningsHandler(n, env.Table.Services())
		env.Register(s.watch(env))
		addrAnnouncer := newAnnouncer(n.Topology, env.Closing)
		env.OnClose(n.WatchCatalog(addrAnnouncer.update))

		purges := newPurger(n.Purge)
		n.HandleGather(topicStartPurge, purges.serveStart)
		n.HandleGather(topicPurgeStatus, purges.serveStatus)
		env.OnClose(purges.close)

		return &serve.Service{Ops: []serve.Op{
			serve.Handled("Status", 0, serve.Read, serve.Traffic, s.Status),
			serve.Handled("Health", 0, serve.Read, serve.Traffic, s.Health),
			serve.Handled("Events", 0, serve.Read, serve.Traffic, s.Events),
			serve.Handled("Plan", 0, serve.Read, serve.Traffic, s.Plan),
			serve.Handled("PurgeStatus", 0, serve.Read, serve.Traffic, s.PurgeStatus),
			serve.Handled("Drain", 0, serve.Admin, serve.ConfigChange, s.Drain),
			serve.Handled("Undrain", 0, serve.Admin, serve.ConfigChange, s.Undrain),
			serve.Handled("RemoveNode", 0, serve.Admin, serve.ConfigChange, s.RemoveNode),
			serve.Handled("Configure", 0, serve.Admin, serve.ConfigChange, s.Configure),
			serve.Handled("TransferLeader", 0, serve.Admin, serve.ConfigChange, s.TransferLeader),
			serve.Handled("SplitShard", 0, serve.Admin, serve.ConfigChange, s.SplitShard),
			serve.Handled("SkipEntry", 0, serve.Admin, serve.ConfigChange, s.SkipEntry),
			serve.Handled("ResetTime", 0, serve.Admin, serve.ConfigChange, s.ResetTime),
			serve.Handled("FinalizeUpgrade", 0, serve.Admin, serve.ConfigChange, s.FinalizeUpgrade),
			serve.Handled("Purge", 0, serve.Admin, serve.ConfigChange, s.Purge),
			serve.Handled("ClusterMap", 0, serve.Read, serve.Traffic, s.ClusterMap).ForAnyPrincipal(),
			serve.Stream("WatchNodes", serve.Read, serve.Traffic, addrAnnouncer.WatchNodes).ForAnyPrincipal(),
			serve.Stream("Frames", serve.Read, serve.Traffic, f.Frames).ForAnyPrincipal(),
		}}, nil
	}}
}

// Status returns the cluster's settings and health, and the state of every node and replica.
func (s *service) Status(ctx context.Context, _ *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error) {
	state, health := s.checkHealth(ctx)
	t := state.topology
	resp := &pb.ClusterStatusResponse{
		ClusterId: t.Cluster.ID, Epoch: uint32(t.Cluster.Epoch), Health: health,
		Settings: &pb.ClusterSettings{
			Replicas: uint32(t.Cluster.Replicas), RepairAfter: state.repairStatus.RepairAfter.Seconds(),
			SplitBytes: float64(t.Cluster.AutoSplit.SizeThreshold()), SplitAfter: float64(t.Cluster.AutoSplit.BusyThreshold()) / 1000,
			LeaderZone: t.Cluster.LeaderZone,
		},
	}

	resp.Healthy = resp.Health.Healthy
	for _, n := range t.Members() {
		info := nodeInfo(s.node, &n)
		switch {
		case !state.up(n.ID):
			info.State = "down"
		case info.State == "down": // it responds, but gossip has not noticed yet
			info.State = "up"
		}

		info.Version = state.statuses[n.ID].Version
		if expiry := state.statuses[n.ID].CertificateExpiry; !expiry.IsZero() {
			info.CertificateExpiresAt = expiry.UTC().Format(time.RFC3339)
		}
		resp.Nodes = append(resp.Nodes, info)
	}

	slices.SortFunc(resp.Nodes, func(a, b *pb.NodeInfo) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.NodeId, b.NodeId))
	})

	for i := range state.groups {
		g := &state.groups[i]
		status := g.status()
		if status.PinnedLeader = t.PinnedLeader(g.id); g.leader != "" {
			status.TimeOffset = new(state.timeOffset(g).Seconds())
		}

		if i > 0 { // the catalog comes first
			status.Info.FirstSlot = uint32(t.Shards[i-1].First)
			status.Info.LastSlot = uint32(t.Shards[i-1].Last)
			status.Parent = t.Shards[i-1].Parent
			status.Splitting = t.Shards[i-1].Split != nil
		}
		resp.Shards = append(resp.Shards, status)
	}

	return resp, nil
}

// status returns the group's status for the API.
func (g *groupSurvey) status() *pb.ShardStatus {
	status := &pb.ShardStatus{Info: &pb.ShardInfo{Shard: g.id, Leader: g.leader, Term: g.term}}
	for _, replica := range g.replicas {
		replicaStatus := &pb.ReplicaStatus{NodeId: replica.node, Role: replica.role, State: "unreachable"}
		if replica.responded {
			replicaStatus.State = replica.State
			replicaStatus.Term = new(uint32(replica.Term))
			replicaStatus.CommitIndex = new(float64(replica.Commit))
			replicaStatus.AppliedIndex = new(float64(replica.Applied))
			replicaStatus.SizeBytes = new(float64(replica.SizeBytes))

			if replica.Halted != nil {
				replicaStatus.State = "halted"
			}
			if g.leader != "" {
				replicaStatus.Lag = new(float64(replica.lag))
			}
		}

		status.Replicas = append(status.Replicas, replicaStatus)
		status.Info.Replicas = append(status.Info.Replicas, &pb.ReplicaInfo{NodeId: replica.node, ReplicaId: replica.id, Role: replica.role})
	}

	return status
}

// Health returns the cluster's overall state and its health issues.
func (s *service) Health(ctx context.Context, _ *pb.ClusterHealthRequest) (*pb.ClusterHealth, error) {
	_, health := s.checkHealth(ctx)
	return health, nil
}

// defaultEventLimit is the default number of events in a response.
const defaultEventLimit = 100

// Events returns up to req.Limit events from the cluster's event log in the catalog.
func (s *service) Events(ctx context.Context, req *pb.ClusterEventsRequest) (*pb.ClusterEventsResponse, error) {
	limit := int(req.Limit)
	switch {
	case limit == 0:
		limit = defaultEventLimit
	case limit > catalog.MaxPage:
		return nil, serve.Invalidf("limit is %d: use at most %d", limit, catalog.MaxPage)
	}

	list, err := serve.QueryCatalog[[]catalog.Event](ctx, s.node, catalog.Call(catalog.OpEvents, catalog.Page{Size: limit}))
	if err != nil {
		return nil, err
	}

	resp := &pb.ClusterEventsResponse{}
	for _, e := range list {
		event := &pb.ClusterEvent{Number: uint32(e.Number), At: serve.Timestamp(e.At), Shard: e.Shard, NodeId: e.Node, What: e.What, Reason: e.Reason}
		if e.Node != "" {
			event.Node = s.node.Topology().NodeName(e.Node)
		}
		resp.Events = append(resp.Events, event)
	}
	return resp, nil
}
