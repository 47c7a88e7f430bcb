package rpc

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// probedNode is a node that is ready, and counts its queries.
type probedNode struct {
	readyNode
	isCutOff atomic.Bool
	queries  atomic.Int32
}

func (p *probedNode) Query(ctx context.Context, _ uint32, _ []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	p.queries.Add(1)
	if p.isCutOff.Load() {
		<-ctx.Done()
	}
	time.Sleep(time.Millisecond)
	return nil, fsm.Applied{}, ctx.Err()
}

func (*probedNode) Replica(uint32) (serve.Replica, bool) { return currentReplica{}, true }

// currentReplica has applied everything that probedNode.Query returns.
type currentReplica struct{ serve.Replica }

func (currentReplica) Applied() fsm.Applied { return fsm.Applied{} }

// isServing reports whether the service passes a check with the given headers.
func isServing(ctx context.Context, h healthService, headers ...string) bool {
	resp, _ := h.Check(metadata.NewIncomingContext(ctx, metadata.Pairs(headers...)), &grpc_health_v1.HealthCheckRequest{})
	return resp.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
}

func healthOf(node *probedNode) healthService {
	s := &Server{}
	s.open.Store(&services{node: node})
	return healthService{server: s, leader: new(leaderProbe)}
}

func TestOnlyThoroughHealthCheckDetectsPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &probedNode{}
		h := healthOf(node)
		for _, isCutOff := range []bool{false, true, false} {
			node.isCutOff.Store(isCutOff)
			time.Sleep(probeInterval)
			if got := isServing(t.Context(), h, pb.HeaderThorough, "yes"); got == isCutOff {
				t.Errorf("cut off is %t, and the thorough check passes: %t", isCutOff, got)
			}
			if !isServing(t.Context(), h) {
				t.Errorf("cut off is %t, and the plain check fails", isCutOff)
			}
		}
	})
}

func TestManyThoroughChecksCauseOneQueryEachSecond(t *testing.T) {
	const seconds = 5
	for _, isCutOff := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			node := &probedNode{}
			node.isCutOff.Store(isCutOff)
			h := healthOf(node)

			end := time.Now().Add(seconds * time.Second)
			var callers sync.WaitGroup
			for range 50 {
				callers.Go(func() {
					for time.Now().Before(end) {
						isServing(t.Context(), h, pb.HeaderThorough, "yes")
						time.Sleep(10 * time.Millisecond)
					}
				})
			}
			callers.Wait()

			if got := node.queries.Load(); got != seconds {
				t.Errorf("cut off is %t: got %d queries, want %d", isCutOff, got, seconds)
			}
		})
	}
}

func TestAThoroughCheckReturnsWhenCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &probedNode{}
		node.isCutOff.Store(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()

		begun := time.Now()
		isServing(ctx, healthOf(node), pb.HeaderThorough, "yes")
		if took := time.Since(begun); took > time.Millisecond {
			t.Errorf("the check took %v, want it to return at its 1 ms deadline", took)
		}

		time.Sleep(2 * probeInterval) // until the probe has ended
	})
}
