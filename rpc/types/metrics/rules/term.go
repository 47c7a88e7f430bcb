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
	// catchUp is the age up to which missed ticks are evaluated.
	catchUp = 10 * machine.Minute
	// rowLifetime is how long the alerts of a group outlast its last interval, for example while the cluster is down.
	rowLifetime = machine.Day
)

// If a new leader finds a tick overdue by more than outageThreshold, it waits resendGrace for senders to resend buffered samples.
const outageThreshold, resendGrace = 15 * time.Second, 30 * time.Second

// term is the work for one shard while this node leads it.
type term struct {
	*Runner
	ctx     context.Context
	shard   uint32
	replica serve.Replica
	began   time.Time

	mu     sync.Mutex
	groups map[string]*activeGroup // by partition
	pools  map[string]*workerPool  // by Group.share
}

// workerPool holds the workers for one tenant's groups, so that a tenant cannot delay others.
type workerPool struct {
	// The keys of ticks are partitions. The keys of sends also have the name of a receiver.
	ticks, sends *leaderjob.Queue
	// expanding is a semaphore that is held while a rule expands its templates.
	expanding chan struct{}
}

// activeGroup is the in-memory state of a group during a term. All fields except written are guarded by term.mu.
type activeGroup struct {
	group    *Group
	database database.Database
	// pool never changes, so that the group is never evaluated concurrently.
	pool *workerPool
	// isGone means that the group was removed from its file. It keeps running without rules until its alerts and series have
	// ended.
	isGone bool
	// state is nil until the row is read, and is replaced as a whole.
	state *State
	// deliveries are by the name of the receiver.
	deliveries map[string]*delivery
	written    map[string][]labels.Labels
}

func (r *Runner) lead(ctx context.Context, shard uint32, replica serve.Replica) {
	t := &term{Runner: r, ctx: ctx, shard: shard, replica: replica, began: time.Now(), groups: make(map[string]*activeGroup), pools: make(map[string]*workerPool)}
	finds := leaderjob.NewQueue(ctx, func(reqCtx context.Context, _ string) (time.Duration, error) {
		return leaderjob.Done, t.findGroups(reqCtx)
	})

	stop := r.node.WatchCatalog(func() { finds.Add("") }) // also after a split
	defer stop()

	finds.Add("")
	finds.Wait()

	for _, l := range t.pools { // only finds adds to them
		l.ticks.Wait()
		l.sends.Wait()
	}
}

// poolOf returns the worker pool of a group's tenant. The caller must hold t.mu.
func (t *term) poolOf(g *Group) *workerPool {
	if t.pools[g.share()] == nil {
		// Their work may take longer than a request.
		t.pools[g.share()] = &workerPool{
			ticks:     leaderjob.NewQueue(t.ctx, func(_ context.Context, partition string) (time.Duration, error) { return t.visit(t.ctx, partition) }),
			sends:     leaderjob.NewQueue(t.ctx, func(_ context.Context, key string) (time.Duration, error) { return t.send(t.ctx, key), nil }),
			expanding: make(chan struct{}, 1),
		}
	}
	return t.pools[g.share()]
}

// findGroups updates the set of groups that this shard evaluates. If it cannot catch up with the catalog, it uses the stale files,
// because alerts matter most during a failure, and returns an error so that it is retried.
func (t *term) findGroups(ctx context.Context) error {
	behind := t.Files.settings.CatchUp(ctx)
	if behind == nil {
		behind = t.Receivers.settings.CatchUp(ctx)
	}

	slots, ok := serve.SlotsOf(t.node, t.shard)
	if !ok {
		return serve.ErrNoTopology
	}

	found := make(map[string]*activeGroup)
	for _, g := range t.Files.groupsIn(t.Files.settings.All()) {
		d, err := t.Databases.Find(ctx, g.stored.File.Database)
		behind = cmp.Or(behind, err)
		if partition := d.GroupPartition(g.stored.Id, g.Name); d.ID != nil && slots.Has(pages.SlotOf(partition)) {
			found[string(partition)] = &activeGroup{group: g, database: d, deliveries: make(map[string]*delivery), written: make(map[string][]labels.Labels)}
		}
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	maps.DeleteFunc(t.groups, func(partition string, _ *activeGroup) bool { return !slots.Has(pages.SlotOf([]byte(partition))) })
	for partition, old := range t.groups {
		if found[partition] == nil && !old.isGone {
			old.group = old.group.withoutRules(int64(t.replica.Now()))
			old.isGone = true
		}
	}

	for partition, fresh := range found {
		if old := t.groups[partition]; old != nil {
			old.group = fresh.group
			old.isGone = false
		} else {
			t.groups[partition], fresh.pool = fresh, t.poolOf(fresh.group)
		}
	}

	for partition, run := range t.groups {
		run.pool.ticks.Add(partition)
		t.wakeSends(partition, run)
	}
	return behind
}

// nextTick returns the tick after the previous one, which may be 0. Groups have different phases, so that they do not all run at once.
func nextTick(partition string, g *Group, previous, now int64) (tick, skipped int64) {
	step := g.Interval.Milliseconds()
	phase := int64(binary.BigEndian.Uint32([]byte(partition)[pages.IDSize-4:])) % step
	atOrBefore := func(t int64) int64 { return machine.Floor(t-phase, step) + phase }

	// Rules are not evaluated for times before they were put.
	tick = max(atOrBefore(previous)+step, min(g.since, now))
	earliest := min(atOrBefore(now-catchUp)+step, atOrBefore(now))
	return max(tick, earliest), max(earliest-tick, 0) / step
}

// visit evaluates the next tick of a group if it is due, and returns the delay until the next visit.
func (t *term) visit(ctx context.Context, partition string) (_ time.Duration, err error) {
	t.mu.Lock()
	run := t.groups[partition]
	seen := *cmp.Or(run, new(activeGroup))
	t.mu.Unlock()

	if run == nil || seen.group.isPaused() {
		return leaderjob.Done, nil
	}

	if seen.state == nil {
		if seen.state, err = t.read(ctx, []byte(partition)); err != nil {
			return 0, err
		}
		t.publish(partition, run, seen.state)
	}

	if seen.isGone && len(seen.state.Alerts)+len(seen.written) == 0 {
		t.forget(partition)
		return leaderjob.Done, nil
	}

	now := int64(t.replica.Now())
	tick, skipped := nextTick(partition, seen.group, seen.state.Tick, now)
	switch wait, untilResent := time.Duration(tick-now)*time.Millisecond, resendGrace-time.Since(t.began); {
	case wait > 2*seen.group.Interval: // shard time was set back
		t.publish(partition, run, nil)
		return seen.group.Interval, nil
	case wait > 0:
		return wait, nil
	case -wait > outageThreshold && untilResent > 0:
		return untilResent, nil
	}

	e := &evaluation{Runner: t.Runner, group: seen.group, database: seen.database, tick: tick, before: seen.state, written: seen.written, pool: seen.pool}
	next, err := e.run(access.With(ctx, &access.Principal{Name: seen.group.share()}))
	if err != nil {
		return time.Second, nil //nolint:nilerr // the rule fails visibly if this goes on
	}

	t.skipped.Add(float64(skipped))
	if err := t.commit(ctx, partition, run, seen.state.Tick, next); err != nil {
		t.publish(partition, run, nil) // it may have been stored, or another leader was faster
		return 0, err
	}

	t.publish(partition, run, next)
	return 0, nil
}

// forget removes a group unless it has come back.
func (t *term) forget(partition string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if run := t.groups[partition]; run != nil && run.isGone {
		delete(t.groups, partition)
	}
}

func (t *term) publish(partition string, run *activeGroup, s *State) {
	t.mu.Lock()
	defer t.mu.Unlock()
	run.state = s
	t.wakeSends(partition, run)
}

// wakeSends schedules a delivery to each receiver of the group. The caller must hold t.mu.
func (t *term) wakeSends(partition string, run *activeGroup) {
	for _, receiver := range t.Receivers.of(run.database.Name) {
		run.pool.sends.Add(partition + receiver.Name)
	}
}

// commit stores the state after a tick, with what the receivers have got so far.
func (t *term) commit(ctx context.Context, partition string, run *activeGroup, previous int64, next *State) error {
	t.mu.Lock()
	next.Delivered = make(map[string]int64)
	for _, receiver := range t.Receivers.of(run.database.Name) {
		o := run.delivery(receiver.Name)
		next.Delivered[receiver.Name], next.IsUnheard = o.delivered, next.IsUnheard || o.retry > minRetry
	}

	interval := run.group.Interval.Milliseconds()
	t.mu.Unlock()

	everyone := slices.Min(append(slices.Collect(maps.Values(next.Delivered)), next.Tick))
	next.Alerts = slices.DeleteFunc(next.Alerts, func(a Alert) bool {
		return a.ResolvedAt != 0 && (a.ResolvedAt <= everyone || a.ResolvedAt < next.Tick-machine.Day)
	})

	row := &state.Group{Tick: next.Tick, State: next.encode(t.Store), Until: int64(t.replica.Now() + fsm.Time(interval+rowLifetime))}
	_, err := store.Do[state.Empty](ctx, t.Store, machine.OpTick, &state.Tick{Partition: []byte(partition), Previous: previous, Group: row})
	return err
}
