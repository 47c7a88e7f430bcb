package frames

import (
	"context"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// dataService serves the frames of a Server to a client with all permissions.
type dataService struct {
	pb.UnimplementedDataServer
	server *Server
}

func (d dataService) Frames(st grpc.BidiStreamingServer[pb.FrameRequest, pb.FrameResponse]) error {
	authorized := serve.StreamWithContext(local(st.Context()), st)
	return d.server.Frames(&grpc.GenericServerStream[pb.FrameRequest, pb.FrameResponse]{ServerStream: authorized})
}

// openRealStream returns a gRPC stream to srv that has the smallest flow control window.
func openRealStream(t *testing.T, srv *Server) grpc.BidiStreamingClient[pb.FrameRequest, pb.FrameResponse] {
	listener := bufconn.Listen(1 << 20)
	server := grpc.NewServer(grpc.ForceServerCodecV2(codec.GRPC{}))
	pb.RegisterDataServer(server, dataService{server: srv})
	go func() { _ = server.Serve(listener) }()

	conn, err := grpc.NewClient("passthrough:///node",
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		_ = conn.Close()
		server.Stop()
		srv.Wait()
	})

	st, err := pb.NewDataClient(conn).Frames(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return st
}

// The shard's callback sends responses itself, so this test depends on the size of gRPC's send buffer.
func TestClientThatDoesNotReadCannotBlockTheShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &leader{now: 1}
		st := openRealStream(t, newServer(t, node))

		// The responses add up to several times what the windows and buffers hold. Every tenth is large.
		const frames = 300
		for i := range uint64(frames) {
			req := &pb.FrameRequest{Id: i, Client: clientID, Shard: 1, Seq: i + 1, Ops: []*pb.Op{{Type: toyType, Method: toyWait}}}
			if err := st.Send(req); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()

			body := make([]byte, 3000)
			if i%10 == 9 {
				body = make([]byte, 30_000)
			}

			returned := make(chan struct{})
			go func() {
				defer close(returned)
				node.done(fsm.FrameOutcome{Results: []fsm.Result{{Body: body}}}, nil)
			}()
			synctest.Wait()

			select {
			case <-returned:
			default:
				t.Fatalf("the callback of frame %d is blocked", i)
			}
		}

		for i := range uint64(frames) {
			resp, err := st.Recv()
			if err != nil || resp.Id != i || len(resp.Results) != 1 || len(resp.Results[0].Response) < 3000 {
				t.Fatalf("got response %d and error %v, want the result of frame %d", resp.GetId(), err, i)
			}
		}
	})
}
