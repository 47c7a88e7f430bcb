package rules

import (
	"cmp"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// Durations in milliseconds.
const (
	// catchUpMillis is the maximum age of a missed tick that is still evaluated.
	catchUpMillis = 10 * machine.Minute
	// stateTTLMillis is how long a group's stored state survives after its next tick was due, for example while the cluster is down.
	stateTTLMillis = machine.Day
)

// If a new leader finds a tick overdue by more than outageThreshold, it waits resendGrace for senders to resend buffered samples.
const outageThreshold, resendGrace = 15 * time.Second, 30 * time.Second

// term holds the rule groups of one shard for as long as this node leads the shard.
type term struct {
	*Runner
	ctx     context.Context
	shard   uint32
	replica serve.Replica
	began   time.Time

	mu     sync.Mutex
	groups map[string]*activeGroup // by partition
	pools  map[string]*workerPool  // by Group.share
	// sends has a queue per receiver, so that a slow receiver cannot delay others. The keys of a queue are those of term.send.
	sends map[string]*leaderjob.Queue
}

// workerPool holds the workers for one tenant's groups, so that a tenant cannot delay others.
type workerPool struct {
	// ticks is keyed by group partition.
	ticks *leaderjob.Queue
	// expanding is a semaphore that is held while a rule expands its templates.
	expanding chan struct{}
}

// activeGroup is the in-memory state of a rule group while this node leads its shard. All fields except activeGroup.written are guarded
// by term.mu.
type activeGroup struct {
	group    *Group
	database database.Database
	// pool never changes, so that the group is never evaluated concurrently.
	pool *workerPool
	// isRemoved is set once the group was removed from its file. The group keeps running without rules until its alerts are resolved
	// and its series are marked stale.
	isRemoved bool
	// state is nil until the group's stored state has been read. It is never modified, only replaced.
	state *State
	// deliveries is keyed by receiver name.
	deliveries map[string]*delivery
	written    map[string][]labels.Labels
}

// runAsLeader evaluates the rule groups of one shard until ctx is canceled.
func (r *Runner) runAsLeader(ctx context.Context, shard uint32, replica serve.Replica) {
	t := &term{
		Runner: r, ctx: ctx, shard: shard, replica: replica, began: time.Now(),
		groups: make(map[string]*activeGroup), pools: make(map[string]*workerPool), sends: make(map[string]*leaderjob.Queue),
	}
	discovery := leaderjob.NewQueue(ctx, func(reqCtx context.Context, _ string) (time.Duration, error) {
		return leaderjob.NoRequeue, t.findGroups(reqCtx)
	})

	stop := r.node.WatchCatalog(func() { discovery.Add("") }) // a shard split is a catalog change too
	defer stop()

	discovery.Add("")
	discovery.Wait()

	for _, pool := range t.pools { // no lock needed: only discovery adds pools, and it has stopped
		pool.ticks.Wait()
	}
	for _, queue := range t.sends { // likewise, only discovery and the pools add queues
		queue.Wait()
	}
}

// poolOf returns the worker pool of a group's tenant. The caller must hold t.mu.
func (t *term) poolOf(g *Group) *workerPool {
	if t.pools[g.share()] == nil {
		// Use t.ctx, because an evaluation can exceed the queue's request timeout.
		t.pools[g.share()] = &workerPool{
			ticks:     leaderjob.NewQueue(t.ctx, func(_ context.Context, partition string) (time.Duration, error) { return t.visit(t.ctx, partition) }),
			expanding: make(chan struct{}, 1),
		}
	}
	return t.pools[g.share()]
}

// findGroups updates the set of groups that this shard evaluates. If it cannot catch up with the catalog, it uses the possibly stale
// rule files, because alerts matter most during a failure. It then also returns an error, so that it is retried.
func (t *term) findGroups(ctx context.Context) error {
	catalogErr := t.Files.settings.CatchUp(ctx)
	if catalogErr == nil {
		catalogErr = t.Receivers.settings.CatchUp(ctx)
	}

	slots, ok := serve.SlotsOf(t.node, t.shard)
	if !ok {
		return serve.ErrNoTopology
	}

	found := make(map[string]*activeGroup)
	for _, g := range t.Files.groupsIn(t.Files.settings.All()) {
		d, err := t.Databases.Find(ctx, g.stored.File.Database)
		catalogErr = cmp.Or(catalogErr, err)
		if partition := d.GroupPartition(g.stored.Id, g.Name); d.ID != nil && slots.Has(pages.SlotOf(partition)) {
			found[string(partition)] = &activeGroup{group: g, database: d, deliveries: make(map[string]*delivery), written: make(map[string][]labels.Labels)}
		}
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	maps.DeleteFunc(t.groups, func(partition string, _ *activeGroup) bool { return !slots.Has(pages.SlotOf([]byte(partition))) })
	for partition, old := range t.groups {
		if found[partition] == nil && !old.isRemoved {
			old.group = old.group.withoutRules(int64(t.replica.Now()))
			old.isRemoved = true
		}
	}

	for partition, fresh := range found {
		if old := t.groups[partition]; old != nil {
			old.group = fresh.group
			old.isRemoved = false
		} else {
			t.groups[partition], fresh.pool = fresh, t.poolOf(fresh.group)
		}
	}

	for partition, active := range t.groups {
		active.pool.ticks.Add(partition)
		t.wakeSends(partition, active)
	}
	return catalogErr
}

// nextTick returns the evaluation time after previous, which is 0 if the group has never been evaluated. It also returns the number of
// ticks skipped for being too old. Each group has its own phase, so that groups do not all run at once.
func nextTick(partition string, g *Group, previous, now int64) (tick, skipped int64) {
	step := g.Interval.Milliseconds()
	phase := int64(binary.BigEndian.Uint32([]byte(partition)[pages.IDSize-4:])) % step
	atOrBefore := func(t int64) int64 { return machine.Floor(t-phase, step) + phase }

	// Do not evaluate ticks from before the rule file was last updated.
	tick = max(atOrBefore(previous)+step, min(g.since, now))
	earliest := min(atOrBefore(now-catchUpMillis)+step, atOrBefore(now))
	return max(tick, earliest), max(earliest-tick, 0) / step
}

// visit evaluates the next tick of a group if it is due, and returns the delay until the next visit.
func (t *term) visit(ctx context.Context, partition string) (_ time.Duration, err error) {
	t.mu.Lock()
	active := t.groups[partition]
	snapshot := *cmp.Or(active, new(activeGroup))
	t.mu.Unlock()

	if active == nil || snapshot.group.isPaused() {
		return leaderjob.NoRequeue, nil
	}

	if snapshot.state == nil {
		if snapshot.state, err = t.read(ctx, []byte(partition)); err != nil {
			return 0, err
		}
		t.publish(partition, active, snapshot.state)
	}

	if snapshot.isRemoved && len(snapshot.state.Alerts)+len(snapshot.written) == 0 {
		t.forget(partition)
		return leaderjob.NoRequeue, nil
	}

	now := int64(t.replica.Now())
	tick, skipped := nextTick(partition, snapshot.group, snapshot.state.Tick, now)
	switch wait, graceLeft := time.Duration(tick-now)*time.Millisecond, resendGrace-time.Since(t.began); {
	case wait > 2*snapshot.group.Interval: // shard time was set back
		t.publish(partition, active, nil)
		return snapshot.group.Interval, nil
	case wait > 0:
		return wait, nil
	case -wait > outageThreshold && graceLeft > 0:
		return graceLeft, nil
	}

	e := &evaluation{Runner: t.Runner, group: snapshot.group, database: snapshot.database, tick: tick, prevState: snapshot.state, written: snapshot.written, pool: snapshot.pool}
	next, err := e.run(access.With(ctx, &access.Principal{Name: snapshot.group.share()}))
	if err != nil {
		return time.Second, nil //nolint:nilerr // after retryTimeout, the error is recorded in the rule's outcome
	}

	t.skipped.Add(float64(skipped))
	if err := t.commit(ctx, partition, active, snapshot.state.Tick, next); err != nil {
		t.publish(partition, active, nil) // reload: the commit may have applied, or another leader won
		return 0, err
	}

	t.publish(partition, active, next)
	return 0, nil
}

// forget deletes a removed group from the term, unless the group has been added back.
func (t *term) forget(partition string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if active := t.groups[partition]; active != nil && active.isRemoved {
		delete(t.groups, partition)
	}
}

// publish replaces a group's in-memory state and schedules deliveries. A nil state makes the next visit reload the row.
func (t *term) publish(partition string, active *activeGroup, s *State) {
	t.mu.Lock()
	defer t.mu.Unlock()
	active.state = s
	t.wakeSends(partition, active)
}

// wakeSends schedules a delivery to each receiver of the group. The caller must hold t.mu.
func (t *term) wakeSends(partition string, active *activeGroup) {
	for _, receiver := range t.Receivers.of(active.database.Name) {
		if t.sends[receiver.Name] == nil {
			// Use t.ctx, because a delivery can exceed the queue's request timeout.
			t.sends[receiver.Name] = leaderjob.NewQueue(t.ctx, func(_ context.Context, key string) (time.Duration, error) { return t.send(t.ctx, key), nil })
		}
		t.sends[receiver.Name].Add(partition + receiver.Name)
	}
}

// commit stores the state after a tick, including each receiver's high-water mark. It is a compare-and-set that fails unless the stored
// tick equals the argument previous.
func (t *term) commit(ctx context.Context, partition string, active *activeGroup, previous int64, next *State) error {
	t.mu.Lock()
	next.Delivered = make(map[string]int64)
	for _, receiver := range t.Receivers.of(active.database.Name) {
		d := active.delivery(receiver.Name)
		next.Delivered[receiver.Name] = d.delivered
		next.DeliveryFailing = next.DeliveryFailing || d.isFailing()
	}

	interval := active.group.Interval.Milliseconds()
	t.mu.Unlock()

	// Drop resolved alerts that every receiver has received, or that are more than a day old.
	deliveredToAll := slices.Min(append(slices.Collect(maps.Values(next.Delivered)), next.Tick))
	next.Alerts = slices.DeleteFunc(next.Alerts, func(a Alert) bool {
		return a.ResolvedAt != 0 && (a.ResolvedAt <= deliveredToAll || a.ResolvedAt < next.Tick-machine.Day)
	})

	row := &state.Group{Tick: next.Tick, State: next.encode(t.Store), Until: int64(t.replica.Now() + fsm.Time(interval+stateTTLMillis))}
	_, err := store.Do[state.Empty](ctx, t.Store, machine.OpTick, &state.Tick{Partition: []byte(partition), Previous: previous, Group: row})
	return err
}
