package chaos

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// attack is one behaviour of a malicious client. run is called from many goroutines at once, and keeps attacking until its context
// is done. It ignores all errors.
type attack struct {
	name string
	run  func(context.Context, target)
}

// seedLargeResponses stores data that makes list responses as large as possible.
func seedLargeResponses(t *testing.T, shop target) {
	for range 30 {
		payload := make([]byte, 190_000)
		_, _ = rand.Read(payload) // never fails
		shop.mustSend(t, "POST", "queues/shop%2Fq/tasks", `{"payload_base64": "`+base64.StdEncoding.EncodeToString(payload)+`"}`)
	}

	for i := range 4 {
		shop.mustSend(t, "PUT", fmt.Sprint("flags/shop/big", i), `{"state": "ENABLED", "variants": {"on": "`+strings.Repeat("x", 900_000)+`"}, "defaultVariant": "on"}`)
	}

	for range 1000 {
		shop.mustSend(t, "POST", "sessions", `{"user_id": "shop/ann", "device": {"agent": "`+strings.Repeat("x", 2000)+`"}}`)
	}
}

// attacks returns the attacks of a malicious tenant, nearly all of which use its API key.
func attacks(t *testing.T) []attack {
	repeatJoined := func(item string, count int) string { return strings.Repeat(item+",", count-1) + item }
	envoy := func(descriptors string) string {
		return `{"yaml": "domain: shop/edge\ndescriptors: [` + descriptors + `]"}`
	}

	return []attack{
		overREST("REST: a million empty items", "POST", "links:batch", `{"links": [`+repeatJoined("{}", 1_390_000)+`]}`),
		overREST("REST: as many items as are decoded", "POST", "links:batch", `{"links": [`+repeatJoined("{}", codec.MaxItems)+`]}`),
		overREST("REST: a million numbers", "POST", "sessions", `{"user_id": "shop/bob", "attributes": {"a": [`+repeatJoined("0", 1_000_000)+`]}}`),
		overREST("REST: deep nesting", "PUT", "flags/shop/f", `{"targeting": [`+repeatJoined(strings.Repeat("[", 9000)+strings.Repeat("]", 9000), 10)+`]}`),
		overREST("REST: many items for Envoy", "POST", "/json", `{"domain": "shop/edge", "descriptors": [`+repeatJoined("{}", codec.MaxItems)+`]}`),
		overREST("REST: large lists", "GET", "queues/shop%2Fq/tasks", ""),
		overREST("Envoy: a file with many values", "POST", "policies:importEnvoy", envoy("{key: k, metadata: {a: ["+repeatJoined("a", 120_000)+"]}}")),
		overREST("Envoy: a file with many aliases", "POST", "policies:importEnvoy",
			envoy("{key: k, value: &v "+strings.Repeat("x", 4000)+"},"+repeatJoined("{key: k, value: *v}", 20_000))),
		maxItemsOverGRPC(),
		unreadResponses("gRPC: large lists that are never read", queuespb.Queues_ListTasks_FullMethodName, &queuespb.ListTasksRequest{Queue: "shop/q"}),
		framesOfLists(t),
		incompleteRequests("gRPC: large requests that never end", queuespb.Queues_ListTasks_FullMethodName),
		incompleteRequests("frames: large messages that never end", pb.Data_Frames_FullMethodName),
		overREST("REST: JSON in a field", "POST", "flags/shop/big0/explain", `{"context": {"a": [`+repeatJoined("[]", 300_000)+`]}}`),
		overREST("REST: exports of flags", "GET", "flag-sets/shop/export", ""),
		overREST("OFREP: large contexts", "POST", "/ofrep/v1/evaluate/flags", `{"context": {"a": [`+repeatJoined("{}", 20_000)+`]}}`),
		flood("gRPC: JSON in a field, compressed", flagspb.Flags_Put_FullMethodName,
			&flagspb.PutRequest{Project: "shop", Key: "f", Definition: `{"targeting": [` + repeatJoined("[]", 150_000) + `]}`}, grpc.UseCompressor(gzip.Name)),
		withoutKey(flood("gRPC: compressed health checks", grpc_health_v1.Health_Check_FullMethodName,
			&grpc_health_v1.HealthCheckRequest{Service: strings.Repeat("x", 4_000_000)}, grpc.UseCompressor(gzip.Name))),
		withoutKey(unreadResponses("gRPC: compressed health streams", grpc_health_v1.Health_Watch_FullMethodName,
			&grpc_health_v1.HealthCheckRequest{Service: strings.Repeat("x", 4_000_000)}, grpc.UseCompressor(gzip.Name))),
		unreadResponses("gRPC: reflection that is never read", grpc_reflection_v1.ServerReflection_ServerReflectionInfo_FullMethodName,
			&grpc_reflection_v1.ServerReflectionRequest{Host: strings.Repeat("x", 1_000_000), MessageRequest: &grpc_reflection_v1.ServerReflectionRequest_ListServices{}}),
		unreadResponses("gRPC: flag sets that are never read", flagspb.Flags_Watch_FullMethodName, &flagspb.WatchRequest{Project: "shop"}),
		overREST("console: pages with large tasks", "GET", "/console/tasks?queue=shop/q", ""),
		overBeanstalk("beanstalk: large jobs that are never read", "use shop/q\r\n"+strings.Repeat("peek-ready\r\n", 1000)),
		overBeanstalk("beanstalk: large jobs that never end", "put 0 0 60 190000\r\n"+strings.Repeat("x", 189_000)),
	}
}

// overREST returns an attack that sends the same REST request in a loop.
func overREST(name, method, path, text string) attack {
	body := []byte(text)
	return attack{name, func(ctx context.Context, node target) {
		c := &http.Client{Transport: new(http.Transport)}
		defer c.CloseIdleConnections()
		for ctx.Err() == nil {
			_, _ = node.send(ctx, c, method, path, body)
		}
	}}
}

// overBeanstalk returns an attack that sends text on several beanstalk connections and never reads the replies.
func overBeanstalk(name, text string) attack {
	return attack{name, func(ctx context.Context, node target) {
		for range 8 {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", node.beanstalk)
			if err != nil {
				break
			}
			context.AfterFunc(ctx, func() { _ = conn.Close() })
			_, _ = io.WriteString(conn, text)
		}

		<-ctx.Done()
	}}
}

// overGRPC returns an attack that calls run with a new gRPC connection and a context that carries the API key.
func overGRPC(name string, run func(context.Context, *grpc.ClientConn)) attack {
	return attack{name, func(ctx context.Context, node target) {
		conn, err := grpc.NewClient(node.grpc, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(64<<10))
		if err != nil {
			panic(err) // the options are valid
		}
		defer conn.Close()
		run(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+node.key), conn)
	}}
}

// maxItemsOverGRPC returns an attack that cycles through the repeated fields of all gRPC request messages. Each request fills one
// such field with as many empty items as the node accepts, and is compressed.
func maxItemsOverGRPC() attack {
	type call struct {
		method  string
		request proto.Message
	}

	var calls []call
	eachMethod(func(name string, m protoreflect.MethodDescriptor) {
		for i := range m.Input().Fields().Len() {
			f := m.Input().Fields().Get(i)
			if !f.IsList() || m.IsStreamingClient() {
				continue
			}

			count := 2_000_000
			if f.Message() != nil {
				count = codec.MaxItems
			}

			req := new(emptypb.Empty)
			req.ProtoReflect().SetUnknown(bytes.Repeat(protowire.AppendBytes(protowire.AppendTag(nil, f.Number(), protowire.BytesType), nil), count))
			calls = append(calls, call{name, req})
		}
	})

	var sent atomic.Int64
	return overGRPC(fmt.Sprintf("gRPC: most items in %d lists, compressed", len(calls)), func(ctx context.Context, conn *grpc.ClientConn) {
		for ctx.Err() == nil {
			c := calls[int(sent.Add(1))%len(calls)]
			_ = conn.Invoke(ctx, c.method, c.request, new(emptypb.Empty), grpc.UseCompressor(gzip.Name))
		}
	})
}

// eachMethod calls visit for every gRPC method of Holdfast's services.
func eachMethod(visit func(name string, m protoreflect.MethodDescriptor)) {
	for file := range protoregistry.GlobalFiles.RangeFiles {
		if !strings.HasPrefix(string(file.Package()), "holdfast.") {
			continue
		}

		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				m := service.Methods().Get(j)
				visit(fmt.Sprintf("/%s/%s", service.FullName(), m.Name()), m)
			}
		}
	}
}

// unreadResponses returns an attack that starts gRPC calls and never reads their responses.
func unreadResponses(name, method string, req proto.Message, options ...grpc.CallOption) attack {
	return overGRPC(name, func(ctx context.Context, conn *grpc.ClientConn) {
		for range 16 {
			if st, err := conn.NewStream(ctx, new(grpc.StreamDesc), method, options...); err == nil {
				_ = st.SendMsg(req)
			}
		}
		<-ctx.Done()
	})
}

// flood returns an attack that repeats a gRPC call from four goroutines.
func flood(name, method string, req proto.Message, options ...grpc.CallOption) attack {
	return overGRPC(name, func(ctx context.Context, conn *grpc.ClientConn) {
		var calls sync.WaitGroup
		for range 4 {
			calls.Go(func() {
				for ctx.Err() == nil {
					_ = conn.Invoke(ctx, method, req, new(emptypb.Empty), options...)
				}
			})
		}
		calls.Wait()
	})
}

// withoutKey returns a variant of the attack that sends no API key.
func withoutKey(a attack) attack {
	return attack{a.name + ", without a key", func(ctx context.Context, node target) {
		node.key = ""
		a.run(ctx, node)
	}}
}

// framesOfLists returns an attack that fills each frame with the maximum number of ListSessions queries, each with a large
// response.
func framesOfLists(t *testing.T) attack {
	const sessionsType, listMethod = 3, 66
	request, err := proto.Marshal(&sessionspb.ListSessionsRequest{UserId: "shop/ann"})
	if err != nil {
		t.Fatal(err)
	}

	frame := &pb.FrameRequest{
		Client: []byte("0123456789abcdef"), Shard: 1, Query: true,
		Ops: slices.Repeat([]*pb.Op{{Type: sessionsType, Method: listMethod, Request: request}}, fsm.MaxOps),
	}

	return overGRPC("frames: 512 large lists in each", func(ctx context.Context, conn *grpc.ClientConn) {
		st, err := pb.NewDataClient(conn).Frames(ctx, grpc.MaxCallRecvMsgSize(1<<30))
		for err == nil {
			if err = st.Send(frame); err == nil {
				_, err = st.Recv()
			}
		}
	})
}

// incompleteRequests returns an attack that starts gRPC messages with a 4 MB length prefix and never sends their last bytes.
func incompleteRequests(name, method string) attack {
	partialMessage := append([]byte{0, 0, 0x3f, 0, 0}, make([]byte, 4_000_000)...)
	return attack{name, func(ctx context.Context, node target) {
		transport := &http.Transport{Protocols: new(http.Protocols), MaxConnsPerHost: 1}
		transport.Protocols.SetUnencryptedHTTP2(true)
		defer transport.CloseIdleConnections()

		var streams sync.WaitGroup
		for range 8 {
			pipeReader, pipeWriter := io.Pipe()
			context.AfterFunc(ctx, func() { _ = pipeWriter.Close() })
			req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+node.grpc+method, io.MultiReader(bytes.NewReader(partialMessage), pipeReader))
			if err != nil {
				panic(err) // the URL is valid
			}

			req.Header = http.Header{"Authorization": {"Bearer " + node.key}, "Content-Type": {"application/grpc"}}
			streams.Go(func() {
				if resp, err := transport.RoundTrip(req); err == nil {
					<-ctx.Done()
					_ = resp.Body.Close()
				}
			})
		}
		streams.Wait()
	}}
}
