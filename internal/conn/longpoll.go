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

// maxPollMapAge replaces maxMapAge during long polls. Only the cluster map shows the difference between a node that has
// nothing to report and one that has lost its power.
const maxPollMapAge = 5 * time.Second

// maxPolls leaves room for other calls: a node accepts 256 streams on a connection.
const maxPolls = 200

// LongPoll makes one read-only gRPC call to the leader of a shard, which may hold it for up to wait. If another node
// becomes the leader or the shard splits, the call ends with ErrUnavailable. If too many calls are waiting, the
// error is an ErrExhausted.
func (c *Conn) LongPoll(ctx context.Context, shard uint32, wait time.Duration, call func(context.Context, grpc.ClientConnInterface) error) error {
	defer c.polls.Add(-1)
	if c.polls.Add(1) > maxPolls {
		return fmt.Errorf("%w: %d calls of this client are waiting already", ErrExhausted, maxPolls)
	}

	begun := c.routes.Load()
	addr := begun.leaders[shard]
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
		c.awaitRouteChange(polling, shard, begun)
		cancel()
	})

	err, said := unaryError(call(polling, node))
	if errors.Is(err, ErrUnauthenticated) && c.cfg.Token != nil { // the token may have been replaced while the call waited
		err, said = unaryError(call(polling, node))
	}

	cancel()
	watching.Wait()

	switch {
	case !errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrOutcomeUnknown):
		return err
	case c.ctx.Err() != nil:
		return ErrClosed
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
	}

	_ = c.refresh(ctx) // for the next call
	return fmt.Errorf("%w: lost the leader at %s: %s", ErrUnavailable, addr, said)
}

// awaitRouteChange returns when a shard has another leader or other slots than in begun, or ctx ends.
func (c *Conn) awaitRouteChange(ctx context.Context, shard uint32, begun *routes) {
	_, last, _ := begun.slotsOf(shard)
	unchanged := func(r *routes) bool {
		_, now, _ := r.slotsOf(shard)
		return now == last && r.leaders[shard] == begun.leaders[shard]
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
