package conn

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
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

// checkEvery is the pause between the health checks of a node whose answer is late, and how long each may take.
const checkEvery = time.Second

// waiter waits for as long as a node may keep a call to itself. It returns an error if ctx ends first.
type waiter func(ctx context.Context, addr string) error

// awaitDelay is the waiter for calls that are quick on a healthy node.
func awaitDelay(ctx context.Context, _ string) error { return sleep.For(ctx, hedgeDelay) }

// awaitIllness is the waiter for calls that can take long on a healthy node.
func (c *Conn) awaitIllness(ctx context.Context, addr string) error {
	err := awaitDelay(ctx, addr)
	for err == nil && !c.isIll(ctx, addr) {
		err = sleep.For(ctx, checkEvery)
	}
	return ctx.Err()
}

// isIll reports whether a node does not answer a thorough health check, or fails it.
func (c *Conn) isIll(ctx context.Context, addr string) bool {
	node, err := c.node(addr)
	if err != nil {
		return true
	}
	// A node that is cut off from the others passes a plain check for longer than the default timeout.
	ctx, cancel := context.WithTimeout(WithHeader(ctx, pb.HeaderThorough, "yes"), checkEvery)
	defer cancel()
	health, err := grpc_health_v1.NewHealthClient(node).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	isSilent := status.Code(err) == codes.DeadlineExceeded || status.Code(err) == codes.Unavailable
	return isSilent || health.GetStatus() == grpc_health_v1.HealthCheckResponse_NOT_SERVING
}

// hedge is one attempt of Call, for calls on c that may run twice at the same time. When wait returns, it also
// calls another node, because a node that has lost its power or its peers stays silent until the deadline. The first
// call goes on, because it may just be slow.
func hedge[R any](ctx context.Context, c *Conn, wait waiter, call func(context.Context) (R, error)) (R, error) {
	type answer struct {
		from string
		r    R
		err  error
	}
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers := make(chan answer, maxHedged)
	var pending []string // the nodes that have a call
	send := func() {
		addr := c.known()[0] // where Invoke sends it
		pending = append(pending, addr)
		calls.Go(func() {
			r, err := call(ctx)
			answers <- answer{addr, r, err}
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
			for _, addr := range pending {
				c.silent.note(addr)
			}
			if len(pending) < max(2, min(maxHedged, len(c.known()))) { // a single address may lead to several nodes
				send()
			}
		case a := <-answers:
			stopWaiting()
			if err, _ := unaryError(a.err); errors.Is(err, ErrOutcomeUnknown) {
				lost = a.err
			} else if !errors.Is(err, ErrUnavailable) {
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
