package sim

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// writeFor writes to all shards for the duration d, and calls afterRound after each round of writes.
func (o *operator) writeFor(d time.Duration, afterRound func()) {
	o.t.Helper()
	for begin := time.Now(); time.Since(begin) < d; time.Sleep(500 * time.Millisecond) {
		for i := range 4 * o.opts.Shards {
			o.ok(o.sdk.Counters().Add(o.t.Context(), fmt.Sprint("busy", i), 1, nil))
		}
		afterRound()
	}
}

// assertLeadsNoGroup returns a function that fails the test if s leads any group.
func (o *operator) assertLeadsNoGroup(s *server) func() {
	return func() {
		o.t.Helper()
		if led := o.groupsLed(s); led > 0 {
			o.t.Fatalf("%s leads %d groups, want none", s.name, led)
		}
	}
}

func TestLeadershipAvoidsSlowDisk(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 3}, func(o *operator) {
		slow := o.list()[0]
		slow.currentDisk().Slow(200 * time.Millisecond)
		o.writeFor(20*time.Second, func() {})
		o.writeFor(40*time.Second, o.assertLeadsNoGroup(slow))
		if h := o.awaitIssue("disk_slow"); !h.Healthy {
			t.Errorf("got %v, want only a warning", h)
		}
		slow.currentDisk().Slow(0)
		o.writeFor(20*time.Second, func() {})
		if o.groupsLed(slow) == 0 {
			t.Error("the node leads nothing although its disk is fast again")
		}

		for _, s := range o.list() {
			s.currentDisk().Slow(200 * time.Millisecond)
		}
		o.writeFor(20*time.Second, func() {})
		before := o.terms()
		if o.writeFor(40*time.Second, func() {}); o.terms() != before {
			t.Error("leaders keep changing while all disks are slow")
		}
	})
}

func TestFlappingNodeDoesNotRegainLeadership(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 3}, func(o *operator) {
		flapping := o.list()[2]
		o.await("the node leads", func() bool { return o.groupsLed(flapping) > 0 })

		for range 4 {
			heal := o.isolate(flapping)
			time.Sleep(5 * time.Second)
			heal()
			o.writeFor(14*time.Second, o.assertLeadsNoGroup(flapping))
		}

		o.await("the node leads again", func() bool { return o.groupsLed(flapping) > 0 })
	})
}

func TestLeaderPlacementFollowsTransferDrainAndLeaderZone(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 3, Zones: "abc"}, func(o *operator) {
		ctx := o.t.Context()
		all := o.list()
		for group := range uint32(4) {
			o.ok(o.api.TransferLeader(ctx, &pb.TransferLeaderRequest{Shard: group, Node: "n2"}))
		}
		if time.Sleep(time.Minute); o.groupsLed(all[1]) != 4 {
			t.Fatalf("n2 leads %d groups one minute after all 4 were transferred to it", o.groupsLed(all[1]))
		}

		o.ok(o.api.Drain(ctx, &pb.DrainRequest{Node: "n2", Leaders: true}))
		time.Sleep(10 * time.Second)
		o.must(all[1].stop())
		all[1].start()
		o.writeFor(time.Minute, o.assertLeadsNoGroup(all[1]))
		if _, err := o.api.TransferLeader(ctx, &pb.TransferLeaderRequest{Shard: 1, Node: "n2"}); err == nil {
			t.Error("a transfer to a drained node was accepted")
		}
		o.ok(o.api.Undrain(ctx, &pb.UndrainRequest{Node: "n2"}))
		o.await("the transfers apply again", func() bool { return o.groupsLed(all[1]) == 4 })

		o.ok(o.api.Configure(ctx, &pb.ConfigureRequest{LeaderZone: new("c")}))
		for group := range uint32(4) {
			o.ok(o.api.TransferLeader(ctx, &pb.TransferLeaderRequest{Shard: group, Release: true}))
		}
		o.await("zone c leads all groups", func() bool { return o.groupsLed(all[2]) == 4 })
		all[2].kill()
		o.must(o.writeEveryType())
		all[2].start()
		o.ok(o.api.Configure(ctx, &pb.ConfigureRequest{LeaderZone: new("")}))
		o.await("all nodes lead", func() bool { return !slices.ContainsFunc(all, func(s *server) bool { return o.groupsLed(s) == 0 }) })
	})
}

// slowestWrite writes to all shards concurrently and returns the latency of the slowest write.
func (o *operator) slowestWrite() time.Duration {
	begin := time.Now()
	var writes sync.WaitGroup
	for i := range 8 * o.opts.Shards {
		writes.Go(func() {
			if _, err := o.sdk.Counters().Add(o.t.Context(), fmt.Sprint("busy", i), 1, nil); err != nil {
				o.t.Error(err)
			}
		})
	}
	writes.Wait()
	return time.Since(begin)
}

func TestWritesResumeWithinHalfSecondAfterProcessDies(t *testing.T) {
	testenv.Slow(t)
	for _, nodes := range []int{3, 5} {
		operate(t, Options{Nodes: nodes, Shards: 3}, func(o *operator) {
			for i := range uint32(8) {
				o.slowestWrite()
				victim := o.leader(1 + i%3)
				victim.kill()
				if took := o.slowestWrite(); took > 500*time.Millisecond {
					t.Errorf("%d nodes, kill %d: a write took %v", nodes, i+1, took)
				}

				victim.start()
				o.awaitHealthy()
			}
		})
	}
}

func TestFlakyLinkCausesNoElection(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		time.Sleep(time.Minute) // until leadership is balanced
		before := o.terms()
		leader := o.leader(1)

		follower := o.list()[(slices.Index(o.list(), leader)+1)%3]
		link := network.Link{From: follower.ip, To: leader.ip}
		for round := range 40 {
			o.net.Refuse(link, round%2 == 0) // reject connections as a firewall does, so one follower thinks the leader is dead
			o.net.Reset(follower.ip, leader.ip)
			o.writeFor(time.Second, func() {})
		}

		if after := o.terms(); after != before {
			t.Errorf("there were %d elections", after-before)
		}
	})
}

// The latencies in docs/operations/regions.md come from this test's log output.
func TestLatenciesBetweenRegions(t *testing.T) {
	testenv.Slow(t)
	const roundTrip = 70 * time.Millisecond
	operate(t, Options{Nodes: 3, Shards: 3, Zones: "abc"}, func(o *operator) {
		ctx := o.t.Context()
		all := o.list()
		zones := map[string]string{clientIPs[0]: "a", clientIPs[1]: "b"} // by address
		for _, s := range all {
			zones[s.ip] = s.zone
		}

		for from := range zones {
			for to := range zones {
				if zones[from] != zones[to] {
					o.net.SetQuality(network.Link{From: from, To: to}, network.Quality{Latency: roundTrip / 2, Jitter: time.Millisecond})
				}
			}
		}

		remoteSDK, err := o.Dial(ctx, clientIPs[1])
		o.must(err)
		defer remoteSDK.Close()

		measure := func(what string, sdk *client.Client) (write time.Duration) {
			var writes, reads time.Duration
			const keys = 60
			for i := range 2 * keys { // the first pass over the keys only opens the connections, and is not measured
				begin := time.Now()
				o.ok(sdk.Counters().Add(ctx, fmt.Sprint("k", i%keys), 1, nil))
				written := time.Now()
				o.ok(sdk.Counters().Get(ctx, fmt.Sprint("k", i%keys)))
				if i >= keys {
					writes, reads = writes+written.Sub(begin), reads+time.Since(written)
				}
			}

			t.Logf("%s: a write takes %v and a read %v on average", what, (writes / keys).Round(time.Millisecond), (reads / keys).Round(time.Millisecond))
			return writes / keys
		}

		time.Sleep(time.Minute)
		measure("leaders spread", o.sdk)
		o.ok(o.api.Configure(ctx, &pb.ConfigureRequest{LeaderZone: new("a")}))
		o.await("zone a leads all groups", func() bool { return o.groupsLed(all[0]) == 4 })

		before := o.terms()
		if near := measure("caller in the leaders' zone", o.sdk); near > roundTrip*5/4 {
			t.Errorf("a write in the leaders' zone takes %v, want one round trip", near)
		}

		if remote := measure("caller in another zone", remoteSDK); remote > 2*roundTrip*5/4 {
			t.Errorf("a write from another zone takes %v, want two round trips", remote)
		}
		if h := o.health(); !h.Healthy || !h.GetZoneMayFail() || o.terms() != before {
			t.Errorf("got health {%v} and %d elections, want a healthy cluster and no elections", h, o.terms()-before)
		}

		for _, failure := range []struct {
			how string
			do  func()
		}{{"its process is killed", func() { all[0].kill() }}, {"it is cut off", func() { all[0].powerCut(0) }}} {
			failure.do()
			begin := time.Now()
			o.ok(remoteSDK.Counters().Add(ctx, "k0", 1, nil))
			t.Logf("the leaders' zone fails, and %s: a write from another zone takes %v", failure.how, time.Since(begin).Round(10*time.Millisecond))
			all[0].start()
			o.await("zone a leads all groups again", func() bool { return o.groupsLed(all[0]) == 4 })
			o.ok(remoteSDK.Counters().Add(ctx, "k0", 1, nil))
		}
	})
}
