package sdk_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/sdk/sdktest"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

func TestLimitsStayExactWhileShardsSplit(t *testing.T) {
	const quota = 1_000_000
	cluster := holdfasttest.Start(t, 1)
	defer sdktest.Quota(t, cluster, "clients", "client", "*", quota)()
	defer sdktest.Quota(t, cluster, "regions", "region", "*", quota)()
	api := cluster.Client().Limits()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	var done atomic.Bool
	var callers sync.WaitGroup
	defer callers.Wait()
	defer done.Store(true)

	for i := range 24 {
		req := limits.Request{Client: fmt.Sprint("c", i), Region: fmt.Sprint("r", i)}
		reservation, err := api.Reserve(ctx, req, &limits.ReserveOptions{TTL: time.Hour})
		if err != nil {
			t.Fatal(err)
		}

		callers.Go(func() {
			checks := uint32(0)
			for last := false; !last; checks++ {
				last = done.Load()
				if d, err := api.Check(ctx, req); err != nil || !d.Allowed {
					t.Errorf("%s: got %+v, %v; want allowed", req.Client, d, err)
					return
				}
			}

			if err := reservation.Commit(ctx, 5); err != nil {
				t.Errorf("%s: commit: %v", req.Client, err)
			}

			got, err := api.GetStatus(ctx, req)
			if want := checks + 5; err != nil || len(got.Limits) != 2 || got.Limits[0].Used != want || got.Limits[1].Used != want {
				t.Errorf("%s: got %+v, %v; want %d tokens used in both limits", req.Client, got, err, want)
			}
		})
	}

	node := processtest.Of(cluster, 0).Node
	for _, s := range node.Topology().Shards {
		if _, err := node.Split(ctx, s.ID, "test"); err != nil {
			t.Fatal(err)
		}
	}
}
