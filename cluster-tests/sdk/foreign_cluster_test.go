package sdk_test

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

func TestNodeRejectsRequestsForAnotherCluster(t *testing.T) {
	foreign := holdfasttest.Start(t, 1)

	// The dialer connects the configured address to the right cluster, but redirects the member addresses that the client
	// then discovers to a different cluster.
	const configured = "configured:7400"
	targets := map[string]string{
		configured:                            cluster.Addrs()[0],
		cluster.Addrs()[0]:                    foreign.Addrs()[0],
		processtest.Of(cluster, 0).HTTPAddr(): processtest.Of(foreign, 0).HTTPAddr(),
	}
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", targets[addr])
	}

	c, err := client.Dial(t.Context(), client.Config{Addrs: []string{configured}, Dial: dial, Timeout: time.Second})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	_, err = pb.NewFlagsClient(c.Conn()).Put(t.Context(), &pb.PutRequest{})
	if status.Code(err) != codes.Unavailable {
		t.Errorf("unary call: got %v, want Unavailable", err)
	}
	if _, err := c.Counters().Add(t.Context(), t.Name(), 1, nil); err == nil {
		t.Error("Add() succeeded on a node of another cluster, want an error")
	}
	_, err = c.Files().Space("none").Upload(t.Context(), strings.NewReader("x"), 1, nil)
	if err == nil || !strings.Contains(err.Error(), "another cluster") {
		t.Errorf("Upload() = %v, want an error about another cluster", err)
	}
}
