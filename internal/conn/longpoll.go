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

// LongPoll makes a read-only gRPC call to a shard's leader, which may hold the call for up to wait. Any node must be able to serve
// the call, because it is repeated at a relay if the leader is unreachable. LongPoll returns ErrUnavailable if the leader changes or
// the shard splits, and ErrExhausted if too many long polls are already waiting.
func (c *Conn) LongPoll(ctx context.Context, shard uint32, wait time.Duration, call func(context.Context, grpc.ClientConnInterface) error) error {
	defer c.polls.Add(-1)
	if c.polls.Add(1) > maxPolls {
		return fmt.Errorf("%w: %d long polls of this client are already waiting", ErrExhausted, maxPolls)
	}

	initial := c.routes.Load()
	for {
		p := poll{c: c, shard: shard, initial: initial, to: c.pathTo(shard)}
		if p.to.addr == "" {
			_ = c.refresh(ctx) // for the next call
			return fmt.Errorf("%w: %w", ErrUnavailable, errNoLeader)
		}

		var err error
		if p.node, err = c.node(p.to.addr); err != nil {
			return err
		}

		err, message := unaryError(p.run(ctx, wait, call))
		lostLeader := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown)
		switch {
		case !lostLeader:
			return err
		case c.ctx.Err() != nil:
			return ErrClosed
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
		}

		_ = c.refresh(ctx) // on an error, the probe decides
		if !p.shardChanged() && !p.pathChanged() {
			c.awaitProbe(ctx, p.to.addr)
		}
		if p.shardChanged() || !p.pathChanged() {
			return fmt.Errorf("%w: lost the leader at %s: %s", ErrUnavailable, p.to.addr, message)
		}
	}
}

// poll is one attempt of a long poll.
type poll struct {
	c       *Conn
	shard   uint32
	initial *routes // when the long poll began
	to      path
	node    *grpc.ClientConn
}

// run makes the call, and cancels it if the shard or the path changes.
func (p *poll) run(ctx context.Context, wait time.Duration, call func(context.Context, grpc.ClientConnInterface) error) error {
	ctx, cancel := context.WithTimeout(ctx, wait+p.c.cfg.Timeout)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()

	watching.Go(func() {
		p.awaitChange(ctx)
		cancel()
	})

	err := call(ctx, p.node)
	if errors.Is(AsAuthError(err), ErrUnauthenticated) && p.c.cfg.Token != nil { // the token may have been rotated while the call waited
		err = call(ctx, p.node)
	}
	return err
}

// shardChanged reports whether the shard has another leader or has split.
func (p *poll) shardChanged() bool {
	current := p.c.routes.Load()
	_, initialLast, _ := p.initial.slotsOf(p.shard)
	_, currentLast, _ := current.slotsOf(p.shard)
	return currentLast != initialLast || current.leaders[p.shard] != p.initial.leaders[p.shard]
}

// pathChanged reports whether a new attempt would use another connection.
func (p *poll) pathChanged() bool {
	if p.c.pathTo(p.shard).addr != p.to.addr {
		return true
	}

	node, err := p.c.node(p.to.addr)
	return err == nil && node != p.node
}

// awaitChange returns when the shard or the path has changed, or when ctx ends.
func (p *poll) awaitChange(ctx context.Context) {
	c := p.c
	for !p.shardChanged() && !p.pathChanged() && sleep.For(ctx, time.Second) == nil {
		c.mu.Lock()
		age := time.Since(c.refreshedAt)
		c.mu.Unlock()

		if age < maxPollMapAge {
			continue
		}

		if p.to.relayed {
			c.checkInBackground(p.to.addr) // a relay that is cut off from the cluster still returns its map
		}
		_ = c.refresh(ctx) // on an error, the next round tries again
	}
}
