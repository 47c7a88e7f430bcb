package conn

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// hedgeDelay is longer than the two seconds for which a node waits for others to confirm a change.
const hedgeDelay = 2500 * time.Millisecond

// maxHedged is how many nodes have a call at the same time. That many are reached within the default timeout.
const maxHedged = 4

// healthCheckInterval is the pause between the health checks of a node whose answer is late, and how long each may take.
const healthCheckInterval = time.Second

// destination is the node that has a call. Invoke changes it when it passes over a node that cannot be reached.
type destination struct{ addr atomic.Pointer[string] }

// destinationKey is the key of a *destination in the context of a call.
type destinationKey struct{}

func (d *destination) set(addr string) { d.addr.Store(&addr) }

func (d *destination) get() string { return *d.addr.Load() }

// hedgeTrigger waits for as long as a node may keep a call to itself. It returns an error if ctx ends first.
type hedgeTrigger func(ctx context.Context, to *destination) error

// awaitDelay is the waiter for calls that are quick on a healthy node.
func awaitDelay(ctx context.Context, _ *destination) error { return sleep.For(ctx, hedgeDelay) }

// awaitUnhealthy is the waiter for calls that can take long on a healthy node.
func (c *Conn) awaitUnhealthy(ctx context.Context, to *destination) error {
	err := awaitDelay(ctx, to)
	for err == nil && !c.isUnhealthy(ctx, to.get()) {
		err = sleep.For(ctx, healthCheckInterval)
	}
	return ctx.Err()
}

// checkInBackground checks a node in the background, so that later calls avoid it if it is ill. Checks are healthCheckInterval apart.
func (c *Conn) checkInBackground(addr string) {
	if c.isChecking.Swap(true) {
		return
	}

	c.Go(func(ctx context.Context) {
		defer c.isChecking.Store(false)
		if c.isUnhealthy(ctx, addr) {
			c.unresponsive.add(addr)
		}
		_ = sleep.For(ctx, healthCheckInterval) // fails only when the Conn is closed
	})
}

// isUnhealthy reports whether a node does not answer a thorough health check, or fails it.
func (c *Conn) isUnhealthy(ctx context.Context, addr string) bool {
	node, err := c.node(addr)
	if err != nil {
		return true
	}

	// A node that is cut off from the others passes a plain check for longer than the default timeout.
	ctx, cancel := context.WithTimeout(WithHeader(ctx, pb.HeaderThorough, "yes"), healthCheckInterval)
	defer cancel()

	health, err := grpc_health_v1.NewHealthClient(node).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	isSilent := status.Code(err) == codes.DeadlineExceeded || status.Code(err) == codes.Unavailable
	return isSilent || health.GetStatus() == grpc_health_v1.HealthCheckResponse_NOT_SERVING
}

// hedge is one attempt of Call, for calls on c that may run twice at the same time. When wait returns, it also
// calls another node, because a node that has lost its power or its peers stays silent until the deadline. The first
// call goes on, because it may just be slow.
func hedge[R any](ctx context.Context, c *Conn, effect Effect, wait hedgeTrigger, call func(context.Context) (R, error)) (R, error) {
	type answer struct {
		from *destination
		r    R
		err  error
	}

	var calls sync.WaitGroup
	defer calls.Wait()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	answers := make(chan answer, maxHedged)
	var pending []*destination
	send := func() {
		to := new(destination)
		to.set(c.usableAddrs()[0])
		pending = append(pending, to)

		calls.Go(func() {
			r, err := call(context.WithValue(ctx, destinationKey{}, to))
			answers <- answer{to, r, err}
		})
	}

	send()
	var lost error // of a call that may have had an effect
	for {
		late := make(chan struct{})
		waiting, stopWaiting := context.WithCancel(ctx)
		latest := pending[len(pending)-1]
		calls.Go(func() {
			if wait(waiting, latest) == nil {
				close(late)
			}
		})

		select {
		case <-late:
			stopWaiting()
			for _, to := range pending {
				c.unresponsive.add(to.get())
			}
			if len(pending) < max(2, min(maxHedged, len(c.usableAddrs()))) { // a single address may lead to several nodes
				send()
			}
		case a := <-answers:
			stopWaiting()
			err, _ := unaryError(a.err)

			// That one node refuses the credential does not say what became of the write at another.
			isInconclusive := errors.Is(err, ErrUnavailable) || (Denied(err) && effect.writes())
			if errors.Is(err, ErrOutcomeUnknown) {
				lost = a.err
			} else if !isInconclusive {
				return a.r, a.err
			}

			i := slices.Index(pending, a.from)
			pending = slices.Delete(pending, i, i+1)
			if len(pending) == 0 {
				return a.r, cmp.Or(lost, a.err)
			}
		}
	}
}
