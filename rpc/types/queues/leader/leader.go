// Package leader runs the leader jobs of task queues: it delivers the outbox and fires schedules. It is driven by events and
// timers, so an idle shard costs nothing. Every command that it proposes is safe even if a deposed leader proposes it too.
package leader

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// maxInFlight limits the bytes of in-flight deliveries to one shard, because the shard's other commands queue behind them. A larger
// delivery is sent alone.
const maxInFlight = fsm.MaxBatchBytes

// Config holds what the leader jobs need from their node.
type Config struct {
	Node serve.Node
	Log  *slog.Logger
	// Do executes a command or query in the shard of a slot.
	Do func(ctx context.Context, slot uint16, op uint8, q, r proto.Message) error
	// QuotaReached reports whether a queue is known to have reached its quota. It waits only briefly.
	QuotaReached func(ctx context.Context, queue string) bool
}

// term is the state of the leader jobs for one shard, for as long as the shard keeps its leader and its slot range.
type term struct {
	Config
	ctx       context.Context
	shard     uint32
	replica   serve.Replica
	schedules *leaderjob.Queue

	mu       sync.Mutex
	channels map[uint32]*leaderjob.Queue // outbox channels by target shard, so that a leaderless shard does not delay others
}

// Run runs the leader jobs of a shard until ctx is done.
func (c Config) Run(ctx context.Context, shard uint32, r serve.Replica) {
	for ctx.Err() == nil {
		c.runTerm(ctx, shard, r)
	}
}

// runTerm runs the leader jobs until ctx is done or the watch misses events. A split counts as missed events, so the next term
// starts without the channels and timers that moved to the new shard.
func (c Config) runTerm(ctx context.Context, shard uint32, r serve.Replica) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	t := &term{Config: c, ctx: ctx, shard: shard, replica: r, channels: make(map[uint32]*leaderjob.Queue)}
	t.schedules = leaderjob.NewQueue(ctx, t.fire)
	scans := leaderjob.NewQueue(ctx, t.scan)

	stop := leaderjob.WatchEvents(r, pb.TypeID, cancel, func(body []byte) {
		if key, ok := bytes.CutPrefix(body, []byte(outbox.EventPrefix)); ok {
			t.addChannel(string(key))
		} else if key, ok := bytes.CutPrefix(body, []byte(schedules.EventPrefix)); ok {
			t.schedules.Add(string(key))
		}
	})

	scans.Add("")
	scans.Wait()
	stop()
	t.schedules.Wait()

	t.mu.Lock()
	channels := t.channels
	t.channels = nil
	t.mu.Unlock()

	for _, q := range channels {
		q.Wait()
	}
}

// scan finds the pending outbox channels and the schedules that existed before the term began, because no event will arrive for them.
func (t *term) scan(ctx context.Context, _ string) (time.Duration, error) {
	return leaderjob.NoRequeue, errors.Join(
		t.eachKey(ctx, outbox.OpPending, t.addChannel),
		t.eachKey(ctx, schedules.OpKeys, t.schedules.Add))
}

// eachKey runs the paginated query op and calls f for every key that it returns.
func (t *term) eachKey(ctx context.Context, op uint8, f func(key string)) error {
	for after := []byte(nil); ; {
		body, _, err := serve.QueryShard(ctx, t.Node, t.shard, calls.New(pb.TypeID, op, &state.KeyPage{After: after}))
		page, err := calls.Decode[state.KeyPage](body, err)
		if err != nil {
			return err
		}

		for _, key := range page.Keys {
			f(string(key))
		}

		if after = page.After; len(after) == 0 {
			return nil
		}
	}
}

func (t *term) addChannel(key string) {
	target, _ := serve.ShardAt(t.Node, uint16(outbox.ChannelOf(key).Target)) // a wrong shard is harmless: it only selects the work queue
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.ctx.Err() != nil {
		return
	}
	if t.channels[target] == nil {
		t.channels[target] = t.newDeliveries()
	}

	t.channels[target].Add(key)
}

// newDeliveries returns the work queue for the channels to one shard.
func (t *term) newDeliveries() *leaderjob.Queue {
	inFlight := semaphore.NewWeighted(maxInFlight)
	return leaderjob.NewQueue(t.ctx, func(ctx context.Context, key string) (time.Duration, error) { return t.deliver(ctx, key, inFlight) })
}

// deliver moves the oldest messages of a channel to their target.
func (t *term) deliver(ctx context.Context, key string, inFlight *semaphore.Weighted) (time.Duration, error) {
	c := outbox.ChannelOf(key)
	delivery := &state.Delivery{}
	received := &state.Cursor{}
	left := &state.Channel{}

	if err := t.Do(ctx, uint16(c.Source), outbox.OpRead, c, delivery); err != nil || len(delivery.Messages) == 0 {
		return leaderjob.NoRequeue, err
	}

	size := int64(min(delivery.SizeVT(), maxInFlight))
	if err := inFlight.Acquire(ctx, size); err != nil {
		return leaderjob.NoRequeue, err
	}

	err := t.Do(ctx, uint16(c.Target), outbox.OpDeliver, delivery, received)
	inFlight.Release(size)
	if err != nil {
		t.Log.Debug("cannot deliver queue messages; will retry", "shard", t.shard, "target_slot", c.Target, "error", err)
		return leaderjob.NoRequeue, err
	}

	if err := t.Do(ctx, uint16(c.Source), outbox.OpAcknowledge, received, left); err != nil || left.Acknowledged == left.Sent {
		return leaderjob.NoRequeue, err
	}
	return 0, nil
}
