package grpclimit_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/grpclimit"
)

// Limit the calls of a server by an API key in their metadata.
func Example() {
	ctx := context.Background()

	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "grpc-api", limits.PolicyConfig{Limit: 1, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "grpc-api", []string{"grpc-key"}, nil); err != nil {
		log.Fatal(err)
	}

	l := grpclimit.New(c.Limits(), grpclimit.ByMetadata("x-api-key"), nil)
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(l.Unary), grpc.ChainStreamInterceptor(l.Stream))
	grpc_health_v1.RegisterHealthServer(server, health.NewServer()) // your services

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go func() { _ = server.Serve(lis) }()
	defer server.Stop()

	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	ctx = metadata.AppendToOutgoingContext(ctx, "x-api-key", "grpc-key")
	for range 2 {
		_, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
		fmt.Println(status.Code(err))
	}
	// Prints:
	// OK
	// ResourceExhausted
}

// Limit only some methods, and reject calls while the cluster is unavailable.
func ExampleLimiter() {
	c, err := client.Dial(context.Background(), client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	l := grpclimit.New(c.Limits(), func(_ context.Context, method string) (limits.Request, bool) {
		return limits.Request{Client: "one tenant", Resource: method}, method != "/grpc.health.v1.Health/Check"
	}, &grpclimit.Options{FailClosed: true})

	_ = c.Close() // now no limit can be checked
	handler := func(context.Context, any) (any, error) { return "served", nil }
	for _, method := range []string{"/shop.Orders/List", "/grpc.health.v1.Health/Check"} {
		resp, err := l.Unary(context.Background(), nil, &grpc.UnaryServerInfo{FullMethod: method}, handler)
		fmt.Println(method, resp, status.Code(err))
	}
	// Prints:
	// /shop.Orders/List <nil> Unavailable
	// /grpc.health.v1.Health/Check served OK
}
