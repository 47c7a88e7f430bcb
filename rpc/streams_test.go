package rpc

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/budget"
)

// openAccountedStream opens a stream to a server that accounts for memory as a node does. The server sends messages of the given size and closes
// the stream.
func openAccountedStream(t *testing.T, method string, messages, size int, options ...grpc.CallOption) (*budget.Budget, grpc.ClientStream) {
	s := &Server{budget: newBudget(0)}
	send := func(_ any, st grpc.ServerStream) error {
		info := &grpc.StreamServerInfo{FullMethod: method, IsServerStream: true}
		return s.budgetedStream(nil, st, info, func(_ any, st grpc.ServerStream) error {
			err := st.SendHeader(nil)
			for i := 0; i < messages && err == nil; i++ {
				err = st.SendMsg(wrapperspb.Bytes(make([]byte, size)))
			}
			return err
		})
	}

	server := grpc.NewServer(grpc.ForceServerCodecV2(codec.GRPC{}), grpc.UnknownServiceHandler(send))
	listener := memnet.Listen(64 << 10)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)

	conn, err := grpc.NewClient("passthrough:test", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(64<<10),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })

	st, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, method, options...)
	if err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	return s.budget, st
}

// readAll reads a stream to its end, and checks that no memory is reserved afterwards.
func readAll(t *testing.T, b *budget.Budget, st grpc.ClientStream) {
	t.Helper()
	var err error
	for err == nil {
		err = st.RecvMsg(new(wrapperspb.BytesValue))
	}
	synctest.Wait()

	if got := b.Usage().Used; got != 0 || !errors.Is(err, io.EOF) {
		t.Errorf("the stream ended with %v and %d bytes in use, want EOF and none", err, got)
	}
}

func TestLargeStreamMessageIsChargedUntilRead(t *testing.T) {
	const size = 1 << 20
	for name, c := range map[string]struct {
		method  string
		options []grpc.CallOption
	}{
		"plain":      {method: "/test/Watch"},
		"compressed": {"/test/Watch", []grpc.CallOption{grpc.UseCompressor(gzip.Name)}},
		"frames":     {method: pb.Data_Frames_FullMethodName},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b, st := openAccountedStream(t, c.method, 1, size, c.options...)
				if got := b.Usage().Used; got < size {
					t.Errorf("%d bytes are in use, want at least %d", got, size)
				}
				readAll(t, b, st)
			})
		})
	}
}

func TestFullyReadStreamReleasesAllMemory(t *testing.T) {
	for _, messages := range []int{0, 1, 1000} {
		synctest.Test(t, func(t *testing.T) {
			b, st := openAccountedStream(t, "/test/Watch", messages, 100)
			readAll(t, b, st)
		})
	}
}
