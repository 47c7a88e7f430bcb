package sim

import (
	"context"
	"fmt"
	"runtime"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	loadgen "github.com/holdfastdb/holdfast/internal/load"
)

// fleetSize is the number of SDK clients in a fleet. Each has one call in flight at most.
const fleetSize = 64

// dialFleet returns the clients of a fleet. The caller must call closeAll.
func (o *operator) dialFleet() (fleet []*client.Client, closeAll func()) {
	for range fleetSize {
		sdk, err := o.Dial(o.t.Context(), clientIPs[0])
		o.must(err)
		fleet = append(fleet, sdk)
	}

	return fleet, func() {
		for _, sdk := range fleet {
			o.must(sdk.Close())
		}
	}
}

func addToCounter(ctx context.Context, sdk *client.Client, key int) error {
	return errorOf(sdk.Counters().Add(ctx, fmt.Sprint("counter-", key), 1, nil))
}

func readCounter(ctx context.Context, sdk *client.Client, key int) error {
	return errorOf(sdk.Counters().Get(ctx, fmt.Sprint("counter-", key)))
}

// run generates load through the given clients, and fails the test if a call fails.
func (o *operator) run(l loadgen.Workload, clients []*client.Client, do func(context.Context, *client.Client, int) error) loadgen.Result {
	r := l.Run(o.t.Context(), func(ctx context.Context, caller, key int) error { return do(ctx, clients[caller%len(clients)], key) })
	o.must(r.SampleError)
	return r
}

// proposedEntries returns the number of log entries that have been proposed for clients of shard 1.
func (o *operator) proposedEntries() (entries float64) {
	for _, s := range o.list() {
		g, _ := s.running().Node.Group(1)
		entries += float64(g.Status().Entries)
	}
	return entries
}

// The calls of a fleet cannot share frames, so the nodes have to batch them. The budgets are per call, and 20 to 40% above the actual
// costs, which the test logs with -v.
func TestCallsOfAFleetStayWithinTheirBudgets(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	operate(t, Options{Nodes: 3, Shards: 1, Checksum: time.Hour, NoPolling: true}, func(o *operator) {
		time.Sleep(10 * time.Second) // until leadership is stable
		fleet, closeFleet := o.dialFleet()
		defer closeFleet()

		for _, c := range []struct {
			name                                  string
			do                                    func(context.Context, *client.Client, int) error
			entries, messages, syncs, allocations float64
		}{
			{"add to a counter", addToCounter, 0.06, 0.24, 0.18, 130},
			{"read a counter", readCounter, 0, 0.24, 0.02, 102},
		} {
			l := loadgen.Workload{Concurrency: fleetSize, Keys: 100, Duration: 200 * time.Millisecond, PerSecond: 10_000}
			o.run(l, fleet, c.do) // opens streams and fills caches

			entriesBefore := o.proposedEntries()
			before := o.totalCost()
			calls := float64(o.run(l, fleet, c.do).Ops)
			after := o.totalCost()

			check := func(what string, used, budget float64) {
				t.Logf("%s: %.3f %s", c.name, used/calls, what)
				if used/calls > budget {
					t.Errorf("%s costs %.3f %s, but its budget is %g", c.name, used/calls, what, budget)
				}
			}
			check("entries", o.proposedEntries()-entriesBefore, c.entries)
			check("messages", after.messages-before.messages, c.messages)
			check("syncs", after.syncs-before.syncs, c.syncs)
			check("allocations", after.allocations-before.allocations, c.allocations)
		}
	})
}

// Batching must not cost throughput where the round trip between nodes dominates.
func TestThroughputBetweenZones(t *testing.T) {
	const roundTrip = 70 * time.Millisecond
	operate(t, Options{Nodes: 3, Shards: 2, Checksum: time.Hour, NoPolling: true}, func(o *operator) {
		for _, from := range o.list() {
			for _, to := range o.list() {
				if from != to {
					o.net.SetQuality(network.Link{From: from.ip, To: to.ip}, network.Quality{Latency: roundTrip / 2, Jitter: time.Millisecond})
				}
			}
		}

		time.Sleep(10 * time.Second) // until leadership is stable
		fleet, closeFleet := o.dialFleet()
		defer closeFleet()

		for _, c := range []struct {
			name          string
			clients       []*client.Client
			do            func(context.Context, *client.Client, int) error
			maxRoundTrips float64 // per call, on average
		}{
			{"writes of a fleet", fleet, addToCounter, 1.45},
			{"reads of a fleet", fleet, readCounter, 1.7},
			{"writes of a shared client", fleet[:1], addToCounter, 1.65},
			{"reads of a shared client", fleet[:1], readCounter, 1.65},
		} {
			r := o.run(loadgen.Workload{Concurrency: fleetSize, Keys: 1000, Warmup: time.Second, Duration: 3 * time.Second}, c.clients, c.do)
			roundTrips := fleetSize / r.PerSecond / roundTrip.Seconds()

			t.Logf("%s: %.0f ops/s, %.2f round trips per call", c.name, r.PerSecond, roundTrips)
			if roundTrips > c.maxRoundTrips {
				t.Errorf("%s take %.2f round trips, want at most %g", c.name, roundTrips, c.maxRoundTrips)
			}
		}
	})
}
