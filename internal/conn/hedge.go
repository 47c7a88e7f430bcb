package conn

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// hedgeDelay is the time after which a call to a silent node is hedged. It exceeds the two seconds for which a healthy node may wait for other
// nodes to confirm a change.
const hedgeDelay = 2500 * time.Millisecond

// maxHedged is the maximum number of concurrent copies of a call. At one per hedgeDelay, all start within the default timeout.
const maxHedged = 4

// healthCheckInterval is both the interval between health checks of a slow node and the timeout of each check.
const healthCheckInterval = time.Second

// endpoint is one connection to an address. If the address is a load balancer, a later connection can lead to another node.
type endpoint struct {
	addr string
	conn *grpc.ClientConn // nil if there is none
}

// destination holds the connection that carries a call. Invoke updates it when it skips an unreachable node.
type destination struct{ current atomic.Pointer[endpoint] }

// destinationKey is the context key for a call's *destination.
type destinationKey struct{}

func (d *destination) set(e endpoint) { d.current.Store(&e) }

func (d *destination) get() endpoint { return *d.current.Load() }

// endpointOf returns the current connection to addr.
func (c *Conn) endpointOf(addr string) endpoint {
	conn, _ := c.node(addr) // without a connection, the endpoint counts as unhealthy
	return endpoint{addr: addr, conn: conn}
}

// hedgeTrigger blocks until a call should be hedged, and then returns nil. It returns an error if ctx ends first.
type hedgeTrigger func(ctx context.Context, to *destination) error

// awaitDelay is the hedgeTrigger for reads that a healthy node completes quickly. It fires after hedgeDelay.
func awaitDelay(ctx context.Context, _ *destination) error { return sleep.For(ctx, hedgeDelay) }

// awaitUnhealthy is the hedgeTrigger for writes, and for reads that can be slow even on a healthy node. It fires as soon as the node
// fails a health check. The first check starts early enough to time out at hedgeDelay.
func awaitUnhealthy(ctx context.Context, to *destination) error {
	err := sleep.For(ctx, hedgeDelay-healthCheckInterval)
	for err == nil && !to.get().isUnhealthy(ctx) {
		err = sleep.For(ctx, healthCheckInterval)
	}
	return ctx.Err()
}

// checkInBackground health-checks a node, so that later calls avoid it if it is unhealthy. At most one such check starts per
// healthCheckInterval, and further requests are dropped.
func (c *Conn) checkInBackground(addr string) {
	if c.healthCheckRunning.Swap(true) {
		return
	}

	c.Go(func(ctx context.Context) {
		defer c.healthCheckRunning.Store(false)
		if c.endpointOf(addr).isUnhealthy(ctx) {
			c.avoid(addr)
		}
		_ = sleep.For(ctx, healthCheckInterval) // fails only when the Conn is closed
	})
}

// isUnhealthy reports whether the node fails a thorough health check or does not respond to it.
func (e endpoint) isUnhealthy(ctx context.Context) bool {
	if e.conn == nil {
		return true
	}

	// Request a thorough health check, because a partitioned node keeps passing the plain one for longer than the default timeout.
	ctx, cancel := context.WithTimeout(WithHeader(ctx, pb.HeaderThorough, "yes"), healthCheckInterval)
	defer cancel()

	health, err := grpc_health_v1.NewHealthClient(e.conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	isUnreachable := status.Code(err) == codes.DeadlineExceeded || status.Code(err) == codes.Unavailable
	return isUnreachable || health.GetStatus() == grpc_health_v1.HealthCheckResponse_NOT_SERVING
}

// hedgeLimit returns how many copies of a call may run concurrently.
func (c *Conn) hedgeLimit() int {
	// Behind a load balancer, several copies in a row can reach the same failed node.
	addrs := c.usableAddrs()
	if slices.ContainsFunc(addrs, c.mayBeLoadBalancer) {
		return maxHedged
	}

	// A single advertised address may be a load balancer too.
	return max(2, min(maxHedged, len(addrs)))
}

// hedge runs one attempt of a unary call as a hedged request. The function call must be safe to run concurrently with itself. Each time trigger
// fires, hedge also sends the call to another node, because a node that has lost power or is partitioned would not respond before
// the deadline. Earlier calls keep running, since they may only be slow. The first conclusive result wins and cancels the rest.
func (c *Conn) hedge(ctx context.Context, policy options.Retry, trigger hedgeTrigger,
	call func(context.Context) (proto.Message, error),
) (proto.Message, error) {
	type result struct {
		from *destination
		resp proto.Message
		err  error
	}

	var calls sync.WaitGroup
	defer calls.Wait()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan result, maxHedged)
	var pending []*destination
	send := func() {
		to := new(destination)
		to.set(endpoint{addr: cmp.Or(c.usableAddrs()...)})
		pending = append(pending, to)

		calls.Go(func() {
			resp, err := call(context.WithValue(ctx, destinationKey{}, to))
			results <- result{to, resp, err}
		})
	}

	send()
	var unknownOutcomeErr error // error of a call that may have taken effect
	for {
		triggered := make(chan struct{})
		waiting, stopWaiting := context.WithCancel(ctx)
		latest := pending[len(pending)-1]
		calls.Go(func() {
			if trigger(waiting, latest) == nil {
				close(triggered)
			}
		})

		select {
		case <-triggered:
			stopWaiting()
			for _, to := range pending {
				if e := to.get(); e == c.endpointOf(e.addr) { // otherwise the connection has already been replaced
					c.avoid(e.addr)
				}
			}

			if len(pending) < c.hedgeLimit() {
				send()
			}
		case res := <-results:
			stopWaiting()
			err, _ := unaryError(res.err)

			// If one node rejects the credential, a write may still succeed on another node.
			isInconclusive := errors.Is(err, ErrUnavailable) || (IsAuthError(err) && !policy.ReadOnly)
			if errors.Is(err, ErrOutcomeUnknown) {
				unknownOutcomeErr = res.err
			} else if !isInconclusive {
				return res.resp, res.err
			}

			i := slices.Index(pending, res.from)
			pending = slices.Delete(pending, i, i+1)
			if len(pending) == 0 {
				return res.resp, cmp.Or(unknownOutcomeErr, res.err)
			}
		}
	}
}
