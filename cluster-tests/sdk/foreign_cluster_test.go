package sdk_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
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

	c, err := client.Dial(t.Context(), client.Config{Addrs: []string{configured}, Dial: dial, Timeout: 5 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	// The foreign node rejects the calls, so they go through the configured address.
	name := holdfasttest.Name(t)
	if _, err := c.Limits().CreatePolicy(t.Context(), name, limits.PolicyConfig{Limit: 1, Window: time.Minute}); err != nil {
		t.Errorf("unary call: %v", err)
	}
	if _, err := c.Counters().Add(t.Context(), name, 1, nil); err != nil {
		t.Errorf("frame: %v", err)
	}

	for target, want := range map[*holdfasttest.Cluster]int64{cluster: 1, foreign: 0} {
		direct := target.ClientFor(t)
		if counter, err := direct.Counters().Get(t.Context(), name); err != nil || counter.Value != want {
			t.Errorf("got the counter %+v and %v, want the value %d", counter, err, want)
		}
		if err := direct.Limits().DeletePolicy(t.Context(), name); errors.Is(err, client.ErrNotFound) != (want == 0) {
			t.Errorf("deleting the policy returned %v, want it to exist %d times", err, want)
		}
	}

	_, err = c.Files().Space("none").Upload(t.Context(), strings.NewReader("x"), 1, nil)
	if err == nil || !strings.Contains(err.Error(), "another cluster") {
		t.Errorf("Upload() = %v, want an error about another cluster", err)
	}
}
