package sim

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// A node is cut off in the middle of a write, at each of its steps in turn. What it sends meanwhile arrives when the partition heals,
// long after the SDK's retry through another node has returned and the client has written again.
func TestDelayedAttemptDoesNotOverwriteALaterWrite(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		ctx := o.t.Context()
		o.ok(o.sdk.Suggest().ConfigureIndex(ctx, "shop", suggest.IndexConfig{}, nil))

		var retried int
		for i := range 60 {
			sdk, err := o.Dial(ctx, clientIPs[1])
			o.must(err)

			// The SDK keeps calling one node until that fails.
			var called peer.Peer
			o.ok(pb.NewDataClient(sdk.Conn()).ClusterMap(ctx, &pb.ClusterMapRequest{}, grpc.Peer(&called)))
			victim := o.list()[slices.IndexFunc(o.list(), func(s *server) bool { return strings.HasPrefix(called.Addr.String(), s.ip+":") })]

			index := sdk.Suggest().Index("shop")
			user := fmt.Sprint("user", i)
			healed := make(chan func(), 1)
			time.AfterFunc(time.Duration(i)*100*time.Microsecond, func() { healed <- o.cutOff(victim, false, true) })

			begin := time.Now()
			o.must(index.Prefer(ctx, user, "first"))
			if time.Since(begin) > time.Second {
				retried++
			}

			o.must(index.Prefer(ctx, user, "second"))
			(<-healed)()
			time.Sleep(3 * time.Second)
			o.awaitHealthy()

			got, err := index.GetUser(ctx, user)
			o.must(err)
			if !slices.Equal(got.Categories, []string{"second"}) {
				o.t.Errorf("round %d: got %q, want the second write", i, got.Categories)
			}
			o.must(sdk.Close())
		}

		if retried < 10 {
			o.t.Errorf("only %d writes were retried, so the test checks too little", retried)
		}
	})
}
