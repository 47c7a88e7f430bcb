package holdfasttest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Advance moves the cluster's time forward by d, rounded up to a millisecond. The time also keeps passing normally. Only a cluster from
// Start can be advanced: on the shared cluster of Main, Advance panics, because it would disturb the other tests.
//
// Advance first lets the cluster finish the work that is already due, and returns once the work that is due at the new time is done too.
// Advance(0) therefore only waits, for example until a notification has been sent. The next call sees these effects:
//
//   - Sessions, counters, key-value entries, links, files, tickets, API keys and rate-limit reservations have expired. Rate limits
//     have refilled.
//   - Delayed tasks and retries are ready, and leases have timed out. Waiting workers and long polls are woken at once, but Advance does not
//     wait for their handlers. Unlike in production, an election or a stalled node does not extend leases.
//   - Schedules have enqueued their tasks. The time in between counts as an outage: of the occurrences that are more than a minute old, a
//     schedule enqueues only as many as its catch-up setting allows, by default just the latest. Advance in steps to get each one.
//   - Scheduled notifications and their retries have been sent, unless they expired in between.
//   - Nodes evaluate flags, and date activity events and metric samples, at the new time. The rules of autocomplete follow it too.
//   - Clients from [Cluster.Client] and [Cluster.ClientFor] also use the new time for flags, events and samples. They have emptied their
//     session caches, and given back their leased rate-limit tokens.
//
// Work that never pauses, such as that of a test that keeps sending in the background, is awaited only for a limited number of steps.
// So is a schedule that has missed millions of occurrences.
//
// Calls in flight are not affected: they neither time out nor take effect twice. For that reason, the results that the cluster stores to
// deduplicate retries, including those of idempotency keys, never expire in a cluster from Start.
//
// Advance moves no clock of the test process. In particular, these things follow the real time:
//
//   - time.Now, and the times that are computed from it. Derive an absolute time, such as a task's start, from [Cluster.Now].
//   - Timeouts, the wait of a long poll, the timers of Raft, gossip and TLS, the pacing and circuit breakers of notification providers, and
//     the retries of logout notices and flag webhooks.
//   - A handler's context. If its task's lease has timed out, the worker finds out when it next extends the lease or reports the outcome.
//     So to test a retry, wait until the task shows the failure, and advance then.
//   - The caches of a client that the test has dialed itself. Its leased rate-limit tokens last for up to a second, a validation with
//     MaxStale may still find an expired session valid, and its flags get the new time in a message that Advance does not wait for.
//     It dates events and samples at the real time.
func (c *Cluster) Advance(d time.Duration) {
	c.t.Helper()
	switch {
	case c.clock == nil:
		c.t.Fatalf("holdfasttest: Advance would move the time for all tests that share the cluster of Main: give this test its own with Start")
	case d < 0:
		c.t.Fatalf("holdfasttest: Advance(%v): time cannot move backwards", d)
	case d >= timeskip.MaxOffset-c.clock.Offset():
		c.t.Fatalf("holdfasttest: Advance(%v): a cluster can be advanced by less than 100 years in total", d)
	}

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	// Work that is due now must not be overtaken. A session that was just used would time out, and a notification would expire unsent.
	if err := c.settle(ctx); err != nil {
		c.t.Fatalf("holdfasttest: Advance(%v): %v", d, err)
	}

	c.clock.Skip((d + time.Millisecond - 1).Truncate(time.Millisecond))
	if err := c.settle(ctx); err != nil {
		c.t.Fatalf("holdfasttest: Advance(%v): %v", d, err)
	}
}

// Now returns the cluster's time: the real time plus all calls of Advance.
func (c *Cluster) Now() time.Time { return c.clock.Now().Round(0) }

// settle brings the time of every Raft group up to date, and waits until the leaders have done the work that is due.
func (c *Cluster) settle(ctx context.Context) error {
	for {
		before, err := c.expireDue(ctx)
		if err == nil {
			if err := c.clock.Settle(ctx); err != nil {
				return fmt.Errorf("the background jobs have not finished: %w", err)
			}

			// A new leader may not have started the work that its predecessor has left.
			if after, _ := c.leaders(); maps.Equal(before, after) {
				return nil
			}
		}

		if sleep.For(ctx, pollInterval) != nil {
			return errors.Join(err, ctx.Err())
		}
	}
}

// leader is the leader of a Raft group in one term.
type leader struct {
	member *member
	term   uint64
}

// expireDue makes the leader of every group commit the current time and delete what has expired. It returns those leaders.
func (c *Cluster) expireDue(ctx context.Context) (map[uint32]leader, error) {
	leaders, err := c.leaders()
	if err != nil {
		return nil, err
	}

	for id, l := range leaders {
		g, ok := l.member.process.Node.Group(id)
		if !ok {
			return nil, fmt.Errorf("shard %d has moved", id)
		}
		if err := g.ExpireDue(ctx); err != nil {
			return nil, fmt.Errorf("shard %d: %w", id, err)
		}
	}
	return leaders, nil
}

// leaders returns the leaders of all groups by group ID, or an error if one has none.
func (c *Cluster) leaders() (map[uint32]leader, error) {
	running := c.runningNodes()
	if len(running) == 0 {
		return nil, errors.New("no node is running")
	}

	groups := map[uint32]bool{0: true} // the catalog
	for _, m := range running {
		for _, s := range m.process.Node.Topology().Shards {
			groups[s.ID] = true
		}
	}

	leaders := make(map[uint32]leader)
	for id := range groups {
		for _, m := range running {
			if g, ok := m.process.Node.Group(id); ok && g.IsLeader() {
				_, term := g.Leader()
				leaders[id] = leader{member: m, term: term}
			}
		}

		if _, ok := leaders[id]; !ok {
			return nil, fmt.Errorf("shard %d has no leader", id)
		}
	}
	return leaders, nil
}
