package serve_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func stub(context.Context, *pb.ClusterMapRequest) (*pb.ClusterMapResponse, error) {
	return &pb.ClusterMapResponse{}, nil
}

// watchNodes returns a valid operation for the Data service's WatchNodes method. Tables need one, but no test exercises it.
func watchNodes() serve.Op { return serve.Handled("WatchNodes", 3, serve.Read, serve.Traffic, stub) }

func openTable(ops ...serve.Op) (*serve.Table, error) {
	ops = append(ops, watchNodes())
	return serve.Open(serve.Env{Node: upToDateNode{}}, serve.Type{
		Area:  access.Limits,
		State: fsm.Type{ID: 9, Name: "toy"}, Services: []protoreflect.FullName{"holdfast.v1.Data"},
		Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{Ops: ops}, nil },
	})
}

// upToDateNode is a node in a cluster whose members all support this build's feature level.
type upToDateNode struct{ serve.Node }

func (upToDateNode) Topology() *catalog.Topology {
	return &catalog.Topology{Nodes: []catalog.Node{{ID: "n1", State: catalog.Active, Level: fsm.Level}}}
}

func TestInvalidTableOfOperationsIsRejected(t *testing.T) {
	clusterMap := serve.Handled("ClusterMap", 1, serve.Read, serve.Traffic, stub)
	stream := serve.Handled("Frames", 2, serve.Read, serve.Traffic, stub)

	for name, tt := range map[string]struct {
		ops  []serve.Op
		want string
	}{
		"a method without an operation": {[]serve.Op{clusterMap}, "no operation for the method holdfast.v1.Data.Frames"},
		"an operation twice":            {[]serve.Op{clusterMap, clusterMap}, "two operations ClusterMap"},
		"a number twice":                {[]serve.Op{clusterMap, serve.Handled("Frames", 1, serve.Read, serve.Traffic, stub)}, "have number 1"},
		"no access":                     {[]serve.Op{clusterMap, serve.Handled("Frames", 2, 0, serve.Traffic, stub)}, "operation Frames has no Access"},
	} {
		if _, err := openTable(tt.ops...); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got error %v, want %q", name, err, tt.want)
		}
	}

	if _, err := openTable(clusterMap, stream); err != nil {
		t.Error(err)
	}
}

func TestOperationIsUnavailableBelowItsFeatureLevel(t *testing.T) {
	for level, want := range map[int]bool{fsm.Level: true, fsm.Level + 1: false} {
		table, err := openTable(serve.Handled("ClusterMap", 1, serve.Read, serve.Traffic, stub).Since(level), serve.Handled("Frames", 2, serve.Read, serve.Traffic, stub))
		if err != nil {
			t.Fatal(err)
		}

		_, err = table.CallAs(t.Context(), access.Unrestricted(access.LocalName), "/holdfast.v1.Data/ClusterMap", &pb.ClusterMapRequest{})
		if (err == nil) != want || (err != nil && serve.KindOf(err) != serve.Unavailable) {
			t.Errorf("level %d: got error %v, want success: %v", level, err, want)
		}
	}
}

// A shard rejects a frame as a whole, so an unsupported command must not be put into a frame with other commands.
func TestTooNewCommandIsRejectedWithoutFailingItsFrame(t *testing.T) {
	plan := func(*pb.ClusterMapRequest, serve.RequestIdentity) (serve.Step, error) {
		return serve.Step{Shard: 1, Call: fsm.Call{Op: 1}}, nil
	}

	for level, want := range map[int]bool{fsm.Level: true, fsm.Level + 1: false} {
		table, err := serve.Open(serve.Env{Node: upToDateNode{}}, serve.Type{
			Area:  access.Limits,
			State: fsm.Type{ID: 9, Name: "toy", Ops: []fsm.Op{fsm.Op{Number: 1}.Since(level)}},
			Open: func(serve.Env) (*serve.Service, error) {
				return &serve.Service{Ops: []serve.Op{serve.Planned("Do", 1, serve.Write, serve.Traffic, plan)}}, nil
			},
		})
		if err != nil {
			t.Fatal(err)
		}

		call, err := table.Type(9).NewBatch(1).Prepare(0, 1, nil, serve.RequestIdentity{Frame: &pb.PackedFrame{Shard: 1}})
		if (err == nil) != want || (call.Op == 1) != want || (err != nil && serve.KindOf(err) != serve.Unavailable) {
			t.Errorf("level %d: got call %v and error %v, want success: %v", level, call, err, want)
		}
	}
}

// noTopologyNode is a node that has no copy of the catalog yet.
type noTopologyNode struct{ serve.Node }

func (noTopologyNode) Topology() *catalog.Topology { return nil }

func TestOperationIsUnavailableWithoutTopology(t *testing.T) {
	ops := []serve.Op{serve.Handled("ClusterMap", 1, serve.Read, serve.Traffic, stub), serve.Handled("Frames", 2, serve.Read, serve.Traffic, stub)}
	ops = append(ops, watchNodes())
	table, err := serve.Open(serve.Env{Node: noTopologyNode{}}, serve.Type{
		Area:  access.Limits,
		State: fsm.Type{ID: 9, Name: "toy"}, Services: []protoreflect.FullName{"holdfast.v1.Data"},
		Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{Ops: ops}, nil },
	})
	if err != nil {
		t.Fatal(err)
	}

	_, err = table.CallAs(t.Context(), access.Unrestricted(access.LocalName), "/holdfast.v1.Data/ClusterMap", &pb.ClusterMapRequest{})
	if serve.KindOf(err) != serve.Unavailable {
		t.Errorf("got error %v, want UNAVAILABLE", err)
	}
}
