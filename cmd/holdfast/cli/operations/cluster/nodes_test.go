package cluster

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// undrainedCluster is a cluster in which node n3 is up and not draining.
type undrainedCluster struct{ pb.ClusterClient }

func (undrainedCluster) Status(context.Context, *pb.ClusterStatusRequest, ...grpc.CallOption) (*pb.ClusterStatusResponse, error) {
	return &pb.ClusterStatusResponse{
		Nodes:  []*pb.NodeInfo{{NodeId: "id-n3", Name: "n3", State: "up"}},
		Shards: []*pb.ShardStatus{{Info: &pb.ShardInfo{Shard: 1}, Replicas: []*pb.ReplicaStatus{{NodeId: "id-n3", Role: "voter"}}}},
	}, nil
}

func (undrainedCluster) Plan(context.Context, *pb.PlanRequest, ...grpc.CallOption) (*pb.PlacementPlan, error) {
	return &pb.PlacementPlan{}, nil
}

func TestDrainFailsSoonAfterUndrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := &operation{CLI: &cli.CLI{Stdout: io.Discard, Stderr: io.Discard}, cluster: undrainedCluster{}}
		begin := time.Now()
		err := o.waitUntilDrained(t.Context(), "n3")
		if took := time.Since(begin); err == nil || !strings.Contains(err.Error(), "no longer draining") || took > 2*maxStatusDelay {
			t.Errorf("got %v after %v, want an error about undrain within %v", err, took, 2*maxStatusDelay)
		}
	})
}
