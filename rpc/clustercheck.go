package rpc

import (
	"context"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// checkCluster returns an error if the client expects a different cluster. ids are the values of the pb.HeaderCluster
// header.
func (s *Server) checkCluster(ids []string) error {
	open := s.open.Load()
	if len(ids) == 0 || ids[0] == "" || open == nil { // a node that is not open serves no data
		return nil
	}

	t := open.node.Topology()
	if t == nil || clusterid.Parse(ids[0]).Origin == clusterid.Parse(t.Cluster.ID).Origin {
		return nil
	}
	return serve.Errorf(serve.Unavailable, "this node belongs to another cluster than the client: check the addresses, or restart the client to use this cluster")
}

// checkClusterOfCall returns an error if a gRPC call is meant for another cluster.
func (s *Server) checkClusterOfCall(ctx context.Context) error {
	if method, _ := grpc.Method(ctx); method == pb.Data_ClusterMap_FullMethodName {
		return nil // a client needs the cluster map to learn that its cluster was replaced
	}
	return s.checkCluster(metadata.ValueFromIncomingContext(ctx, pb.HeaderCluster))
}

// requireSameCluster rejects HTTP requests that are meant for another cluster.
func (s *Server) requireSameCluster(next http.Handler) http.Handler {
	header := http.CanonicalHeaderKey(pb.HeaderCluster)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := s.checkCluster(r.Header[header]); err != nil {
			writeProblem(w, r, serve.StatusOf(err))
			return
		}
		next.ServeHTTP(w, r)
	})
}
