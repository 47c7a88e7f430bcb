package conn

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// maxPollMapAge replaces maxMapAge during long polls. A dead node looks the same as one that has nothing to report, so the client
// relies on a fresh cluster map to detect the failure.
const maxPollMapAge = 5 * time.Second

// maxPolls limits concurrent long polls. A node accepts 256 streams per connection, and other calls need some of them.
const maxPolls = 200

// LongPoll makes one read-only gRPC call to a shard's leader, which may hold the call for up to wait. It returns ErrUnavailable
// if the leader changes or the shard splits, and ErrExhausted if too many long polls are already waiting.
func (c *Conn) LongPoll(ctx context.Context, shard uint32, wait time.Duration, call func(context.Context, grpc.ClientConnInterface) error) error {
	defer c.polls.Add(-1)
	if c.polls.Add(1) > maxPolls {
		return fmt.Errorf("%w: %d long polls of this client are already waiting", ErrExhausted, maxPolls)
	}

	initial := c.routes.Load()
	addr := initial.leaders[shard]
	if addr == "" {
		_ = c.refresh(ctx) // for the next call
		return fmt.Errorf("%w: %w", ErrUnavailable, errNoLeader)
	}

	node, err := c.node(addr)
	if err != nil {
		return err
	}

	polling, cancel := context.WithTimeout(ctx, wait+c.cfg.Timeout)
	var watching sync.WaitGroup
	watching.Go(func() {
		c.awaitRouteChange(polling, shard, initial)
		cancel()
	})

	err, message := unaryError(call(polling, node))
	if errors.Is(err, ErrUnauthenticated) && c.cfg.Token != nil { // the token may have been rotated while the call waited
		err, message = unaryError(call(polling, node))
	}

	cancel()
	watching.Wait()

	lostLeader := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown)
	switch {
	case !lostLeader:
		return err
	case c.ctx.Err() != nil:
		return ErrClosed
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
	}

	_ = c.refresh(ctx) // for the next call
	return fmt.Errorf("%w: lost the leader at %s: %s", ErrUnavailable, addr, message)
}

// awaitRouteChange returns when the shard's leader or slot range differs from that in initial, or when ctx ends.
func (c *Conn) awaitRouteChange(ctx context.Context, shard uint32, initial *routes) {
	_, initialLast, _ := initial.slotsOf(shard)
	unchanged := func(r *routes) bool {
		_, currentLast, _ := r.slotsOf(shard)
		return currentLast == initialLast && r.leaders[shard] == initial.leaders[shard]
	}

	for unchanged(c.routes.Load()) && sleep.For(ctx, time.Second) == nil {
		c.mu.Lock()
		age := time.Since(c.refreshedAt)
		c.mu.Unlock()
		if age >= maxPollMapAge {
			_ = c.refresh(ctx) // on an error, the next round tries again
		}
	}
}
