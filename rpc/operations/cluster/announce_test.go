package cluster

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// recordingStream is a stream that records the addresses in each message.
type recordingStream struct {
	grpc.ServerStream
	sent []string
}

func (*recordingStream) Context() context.Context { return context.Background() }

func (*recordingStream) Recv() (*pb.WatchNodesRequest, error) { return &pb.WatchNodesRequest{}, nil }

func (a *recordingStream) Send(r *pb.WatchNodesResponse) error {
	a.sent = append(a.sent, strings.Join(r.GrpcAddrs, " "))
	return nil
}

func TestWatchNodesStreamsAddressChangesUntilShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := []catalog.Node{{GRPC: "b", State: catalog.Active}, {GRPC: "a", State: catalog.Active}}
		closing := make(chan struct{})
		ended := make(chan error)
		a := newAnnouncer(func() *catalog.Topology { return &catalog.Topology{Nodes: nodes} }, closing)
		var stream recordingStream
		go func() { ended <- a.WatchNodes(&stream) }()
		synctest.Wait()

		for _, first := range []catalog.Node{
			{GRPC: "b", State: catalog.Draining},
			{GRPC: "c", State: catalog.Draining},
			{GRPC: "c", State: catalog.Removed},
		} {
			nodes[0] = first
			a.update()
			synctest.Wait()
		}

		close(closing)
		want := []string{"a b", "a c", "a"}
		if err := <-ended; err != nil || !slices.Equal(stream.sent, want) {
			t.Errorf("got %q and %v, want %q and no error", stream.sent, err, want)
		}
	})
}
