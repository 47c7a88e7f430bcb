package conn_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// Health conditions of the first node that receives a call. They affect only its health checks: the node never responds to
// the call itself.
const healthy, cutOff, silent = "healthy", "cut off", "silent"

// askTwoNodes runs call against two nodes. The first request to arrive hangs, and later ones succeed. It returns the
// number of nodes that received a request.
func askTwoNodes(t *testing.T, condition string, call func(context.Context, *activity.Service) error) (asked int, _ error) {
	f := fake.New(t, "n1", "n2")
	var mu sync.Mutex
	var called []string
	for _, name := range []string{"n1", "n2"} {
		response := func(_ any, st grpc.ServerStream) error {
			mu.Lock()
			called = append(called, name)
			isFirst := len(called) == 1
			mu.Unlock()

			if !isFirst {
				return st.SendMsg(&grpc_health_v1.HealthCheckRequest{}) // an empty message is a valid response to any call
			}

			<-st.Context().Done()
			return st.Context().Err()
		}

		check := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			mu.Lock()
			isFirstNodeProbe := info.FullMethod == grpc_health_v1.Health_Check_FullMethodName && slices.Index(called, name) == 0
			mu.Unlock()

			switch {
			case isFirstNodeProbe && condition == silent:
				<-ctx.Done()
				return nil, ctx.Err()
			case isFirstNodeProbe && condition == cutOff:
				return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_NOT_SERVING}, nil
			}
			return handle(ctx, req)
		}

		f.Nodes[name].Stop()
		f.Add(name, grpc.UnknownServiceHandler(response), grpc.UnaryInterceptor(check))
	}

	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Second)
	defer cancel()

	err := call(ctx, connect(f, 0).Activity())
	mu.Lock()
	defer mu.Unlock()
	return len(slices.Compact(called)), err
}

func TestWriteOrExpensiveReadIsHedgedOnlyIfNodeIsUnhealthy(t *testing.T) {
	calls := map[string]func(context.Context, *activity.Service) error{
		"a read": func(ctx context.Context, a *activity.Service) error {
			_, err := a.Project("shop").Query(ctx, activity.Query{})
			return err
		},
		"a write": func(ctx context.Context, a *activity.Service) error {
			_, err := a.Project("shop").Import(ctx, activity.FormatSegment, nil, nil)
			return err
		},
		"a cheap write": func(ctx context.Context, a *activity.Service) error { return a.DeleteProject(ctx, "shop", nil) },
	}

	for name, call := range calls {
		for _, condition := range []string{cutOff, silent} {
			synctest.Test(t, func(t *testing.T) {
				if asked, err := askTwoNodes(t, condition, call); asked != 2 || err != nil {
					t.Errorf("%s at a node that is %s: got %v from %d nodes, want the response of the second", name, condition, err, asked)
				}
			})
		}

		synctest.Test(t, func(t *testing.T) {
			asked, err := askTwoNodes(t, healthy, call)
			if isLate := errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown); asked != 1 || !isLate {
				t.Errorf("%s at a healthy node: got %v from %d nodes, want a timeout from a single node", name, err, asked)
			}
		})
	}
}

func TestWriteSucceedsIfLoadBalancerPicksTheIsolatedNodeTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		respond := func(_ any, st grpc.ServerStream) error {
			if requests.Add(1) > 2 {
				return st.SendMsg(&grpc_health_v1.HealthCheckRequest{}) // an empty message is a valid response to any call
			}

			<-st.Context().Done()
			return st.Context().Err()
		}

		// One node plays both roles: it is isolated for two requests, and healthy for the third.
		f := fake.New(t, "n1")
		f.Nodes["n1"].Stop()
		f.Add("n1", grpc.UnknownServiceHandler(respond))

		balancer := func(ctx context.Context, _ string) (net.Conn, error) { return f.Dial(ctx, "n1") }
		c, err := client.Dial(t.Context(), client.Config{Addrs: []string{"balancer"}, NoDiscovery: true, Dial: balancer})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		f.Nodes["n1"].Health.SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		if _, err := c.Activity().Project("shop").Import(t.Context(), activity.FormatSegment, nil, nil); err != nil {
			t.Errorf("after %d requests: %v", requests.Load(), err)
		}
	})
}

func TestShortDeadlineCausesFailoverOnlyIfNodeIsUnhealthy(t *testing.T) {
	twoCalls := func(ctx context.Context, a *activity.Service) error {
		short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		defer cancel()

		if _, err := a.Project("shop").Query(short, activity.Query{}); err == nil {
			return errors.New("the first call has succeeded")
		}

		time.Sleep(2 * time.Second)
		_, err := a.Project("shop").Query(ctx, activity.Query{})
		return err
	}

	for condition, want := range map[string]int{healthy: 1, cutOff: 2, silent: 2} {
		synctest.Test(t, func(t *testing.T) {
			if asked, err := askTwoNodes(t, condition, twoCalls); asked != want || err != nil {
				t.Errorf("the first node is %s: got %v from %d nodes, want %d nodes", condition, err, asked, want)
			}
		})
	}
}
