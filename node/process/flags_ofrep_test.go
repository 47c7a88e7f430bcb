package process_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

// closingListener is a listener that closes every connection as soon as it is accepted.
type closingListener struct{ net.Listener }

func (l closingListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		_ = c.Close()
	}
}

func TestNodeWithoutCatalogServesOFREP(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	flag := &pb.PutRequest{Project: "default", Key: "f", Definition: `{"state": "ENABLED", "variants": {"on": true}, "defaultVariant": "on"}`}
	if _, err := pb.NewFlagsClient(dial(t, c)).Put(t.Context(), flag); err != nil {
		t.Fatal(err)
	}

	p, err := process.Start(t.Context(), process.Config{
		Peer: "deaf", // the peer port closes all connections, so the leader cannot replicate the catalog to this node
		Listen: func(ctx context.Context, addr string) (net.Listener, error) {
			l, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
			if addr == "deaf" {
				l = closingListener{l}
			}
			return l, err
		},
		Node: node.Config{Name: "late", Dir: t.TempDir(), Gossip: "127.0.0.1:0", Join: []string{processtest.Of(c, 0).Node.GossipAddr()}},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close(t.Context())

	if got := (rest{t, "http://" + p.HTTPAddr()}).ok("POST", "/ofrep/v1/evaluate/flags/f", "{}"); got["value"] != true {
		t.Errorf("got %v, want the value true", got)
	}
	if p.Node.Topology() != nil {
		t.Error("the node has a catalog, want none")
	}
}

func TestShutdownEndsOFREPEventStreamsCleanly(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	rest{t, c.URL(0)}.ok("POST", "/ofrep/v1/evaluate/flags", "{}")
	r, err := http.Get(c.URL(0) + "/ofrep/v1/sse")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()

	c.StopNode(0)
	if text, err := io.ReadAll(r.Body); err != nil || !strings.Contains(string(text), "refetchEvaluation") {
		t.Errorf("got %q, %v, want an event and the end of the stream", text, err)
	}
}
