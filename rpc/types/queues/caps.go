package queues

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxSchedules = 50_000
	// scheduleCacheTTL is how long a node uses its cached schedule names before it lists them again.
	scheduleCacheTTL = 5 * time.Second
	// scheduleListTimeout is how long creating a schedule waits for that list, so that an unresponsive shard does not block schedules in
	// other shards.
	scheduleListTimeout = time.Second
)

// scheduleCache caches the names of all schedules, to enforce maxSchedules. It contains the names from the most recent cluster-wide
// listing, plus those that admitSchedule has accepted on this node since then.
type scheduleCache struct {
	mu          sync.Mutex
	refreshedAt time.Time
	names       map[string]bool
}

// admitSchedule returns an error if a new schedule would exceed the client's fair share of maxSchedules.
func (e *Engine) admitSchedule(ctx context.Context, name string) error {
	e.refreshScheduleCache(ctx)
	c := &e.scheduleCache

	c.mu.Lock()
	defer c.mu.Unlock()

	if !c.names[name] && len(c.names) >= maxSchedules/2 { // below half of the limit, no client can exceed its fair share
		caller := tenant.From(ctx, access.Write, access.Queues)
		use := tenant.Use{More: 1}
		for other := range c.names {
			use.Add(1, caller.Owns(other))
		}

		if err := (tenant.Cap{Max: maxSchedules, Unit: "schedules", Advice: "delete some"}).Check(caller, use); err != nil {
			return err
		}
	}

	c.names[name] = true
	return nil
}

func (e *Engine) refreshScheduleCache(ctx context.Context) {
	c := &e.scheduleCache
	c.mu.Lock()

	due := time.Since(c.refreshedAt) >= scheduleCacheTTL
	if due {
		c.refreshedAt = time.Now()
	}
	c.mu.Unlock()

	if !due {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, scheduleListTimeout)
	defer cancel()

	names, err := e.scheduleNames(ctx, "", "")
	c.mu.Lock()
	defer c.mu.Unlock()

	if err == nil {
		clear(c.names)
	}

	for _, name := range names {
		c.names[name] = true
	}
}

func (e *Engine) caps() []serve.Cap {
	return []serve.Cap{
		{Name: "schedules", Max: maxSchedules, Used: e.estimateSchedules},
		{Name: "outbox_channel", Max: outbox.MaxWaiting, Used: func() int64 { return int64(e.outboxBacklog().Sent) }},
		{Name: "long_polls", Max: maxPolls, Used: e.polls.Used},
	}
}

// estimateSchedules estimates the number of schedules in the cluster by extrapolating from the shards that this node leads. Schedules
// are distributed by the hash of their name.
func (e *Engine) estimateSchedules() int64 {
	var found, slots int64
	for shard, r := range leaderjob.LedShards(e.node) {
		own, _ := serve.SlotsOf(e.node, shard)
		slots += int64(own.Last-own.First) + 1

		for after, more := []byte(nil), true; more; more = len(after) > 0 {
			var page state.KeyPage
			if readLocal(r, schedules.OpKeys, &state.KeyPage{After: after}, &page) != nil {
				return 0 // the replica is closing
			}
			found += int64(len(page.Keys))
			after = page.After
		}
	}

	return found * (math.MaxUint16 + 1) / max(slots, 1)
}

// outboxBacklog summarizes the undelivered outbox messages of the shards that this node leads. It sums Waiting, and takes the largest Sent
// and the earliest Since of their outbox.OpBacklog results.
func (e *Engine) outboxBacklog() *state.Channel {
	sum := &state.Channel{}
	for _, r := range leaderjob.LedShards(e.node) {
		var one state.Channel
		if readLocal(r, outbox.OpBacklog, &state.Empty{}, &one) == nil && one.Waiting > 0 {
			sum.Waiting += one.Waiting
			sum.Sent = max(sum.Sent, one.Sent)
			sum.Since = min(cmp.Or(sum.Since, one.Since), one.Since)
		}
	}
	return sum
}

// effects implements serve.Service.Effects.
func (e *Engine) effects(ctx context.Context, by func(string) bool) ([]serve.Effect, error) {
	names, listErr := e.scheduleNames(ctx, "", "")
	found := make([]serve.Effect, len(names))
	var reads errgroup.Group
	reads.SetLimit(16)

	for i, name := range names {
		reads.Go(func() error {
			s := &state.Schedule{}
			err := e.Do(ctx, routing.Slot(name), schedules.OpGet, scheduleRef(name), s)
			if serve.CodeOf(err) == fsm.NotFound { // deleted meanwhile
				return nil
			}

			if err == nil && by(s.Author) {
				found[i] = serve.Effect{
					Area: access.Queues, Scope: name, Kind: "schedule", Name: name, CreatedBy: s.Author, Paused: s.Paused && !s.Restored,
					Pause: func(ctx context.Context) error {
						return e.Do(ctx, routing.Slot(name), schedules.OpPause, scheduleRef(name), &state.Schedule{})
					},
				}
			}
			return err
		})
	}

	err := cmp.Or(reads.Wait(), listErr)
	return slices.DeleteFunc(found, func(f serve.Effect) bool { return f.Name == "" }), err
}
