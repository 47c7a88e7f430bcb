package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// lastingFaults are faults that last until they are reverted.
var lastingFaults = []struct {
	name   string
	inject func(o *operator, s, other *server) (revert func())
}{
	{"none", func(*operator, *server, *server) func() { return func() {} }},
	{"killed", func(_ *operator, s, _ *server) func() { s.kill(); return s.start }},
	{"without power", func(_ *operator, s, _ *server) func() { s.powerCut(50); return s.start }},
	{"isolated", func(o *operator, s, _ *server) func() { return o.isolate(s) }},
	{"cut off from one node", func(o *operator, s, other *server) func() {
		l := network.Link{From: s.ip, To: other.ip}
		o.net.Cut(l)
		return func() { o.net.Heal(l) }
	}},
	{"full disk", func(_ *operator, s, _ *server) func() {
		s.currentDisk().Fill(true)
		return func() { s.currentDisk().Fill(false) }
	}},
	{"slow disk", func(_ *operator, s, _ *server) func() {
		s.currentDisk().Slow(200 * time.Millisecond)
		return func() { s.currentDisk().Slow(0) }
	}},
	{"wrong clock", func(_ *operator, s, _ *server) func() {
		s.skew.Store(int64(24 * time.Hour))
		return func() { s.skew.Store(0) }
	}},
}

// faultDetectionTime is how long nodes may take to detect a fault that causes no error, such as a partition between two
// followers.
const faultDetectionTime = 15 * time.Second

// If the health report says that the cluster tolerates the loss of some nodes or of a zone, writes must succeed after that
// loss. HEALTH_ROUNDS sets the number of fault scenarios for each cluster.
func TestWhatHealthSaysMayFailMayFail(t *testing.T) {
	testenv.Slow(t)
	rounds, isSet := envNumber(t, "HEALTH_ROUNDS")
	if !isSet {
		rounds = 4
	}

	seed, isSet := envNumber(t, "SIM_SEED")
	if !isSet {
		seed = float64(rand.Uint32())
	}

	for _, opts := range []Options{{Nodes: 3, Shards: 2}, {Nodes: 5, Shards: 3, Zones: "aaabc"}, {Nodes: 6, Shards: 2, Zones: "aabbcc"}, {Nodes: 7, Shards: 1}} {
		opts.Seed = uint64(seed)
		t.Run(fmt.Sprintf("%d nodes with SIM_SEED=%d", opts.Nodes, opts.Seed), func(t *testing.T) {
			operate(t, opts, func(o *operator) {
				rng := rand.New(rand.NewPCG(opts.Seed, uint64(opts.Nodes)))
				verifiedScenarios := 0
				for round := range int(rounds) {
					verifiedScenarios += o.checkFaultTolerance(rng, min(round, 1+rng.IntN(2))) // the first round has no fault
				}

				if verifiedScenarios == 0 {
					t.Error("health never said that a node may fail")
				}

				t.Logf("verified the reported fault tolerance in %d of %v scenarios", verifiedScenarios, rounds)
			})
		})
	}
}

// checkFaultTolerance injects random faults, stops as many nodes as the health report says may fail, and checks that writes succeed. It
// returns 1 if it stopped any node, and otherwise 0.
func (o *operator) checkFaultTolerance(rng *rand.Rand, faults int) (verifiedScenarios int) {
	servers := slices.Clone(o.list())
	shuffle := func() { rng.Shuffle(len(servers), func(i, j int) { servers[i], servers[j] = servers[j], servers[i] }) }
	shuffle()

	var situation []string
	var reverts []func()
	for i := range faults {
		a := lastingFaults[rng.IntN(len(lastingFaults))]
		situation, reverts = append(situation, servers[i].name+": "+a.name), append(reverts, a.inject(o, servers[i], servers[i+1]))
	}

	wrongClocks := strings.Count(strings.Join(situation, ""), "wrong clock")
	time.Sleep(faultDetectionTime)
	if rng.IntN(3) == 0 { // health must also be right while the cluster recovers
		for _, revert := range reverts {
			revert()
		}
		situation = append(situation, "just cured")
		reverts = nil
		time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
	}

	if h := o.health(); h.GetHealthy() {
		shuffle()
		victims := slices.DeleteFunc(slices.Clone(servers), func(s *server) bool { return !s.up() })[:h.MayFail]
		if h.GetZoneMayFail() && rng.IntN(2) == 0 {
			victims = o.inZone(rune(servers[0].zone[0]))
		}

		for _, s := range victims {
			situation = append(situation, "then "+s.name+" stops")
			if rng.IntN(2) == 0 {
				s.kill()
			} else {
				s.powerCut(50)
			}

			reverts = append(reverts, s.start)
			verifiedScenarios = 1
		}

		if err := o.writeEveryType(); err != nil {
			o.t.Fatalf("%s; health was {%v}, but: %v", strings.Join(situation, "; "), h, err)
		}
	}

	for _, revert := range reverts {
		revert()
	}

	o.await("the cluster is healthy", func() bool {
		h := o.health()
		// Two wrong clocks that agree move shard time. The health report then asks for ResetTime; a failed call is retried
		// on the next poll.
		if slices.ContainsFunc(h.GetFindings(), func(f *pb.HealthFinding) bool { return f.Kind == "shard_time" }) && wrongClocks > 1 {
			_, _ = o.api.ResetTime(o.t.Context(), &pb.ResetTimeRequest{})
		}
		return h.GetHealthy()
	})
	return verifiedScenarios
}

func TestZoneOutageCausesNoFailedCalls(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 9, InitialNodes: 3, Shards: 9, Zones: "aaabbbccc"}, func(o *operator) {
		for range 6 { // the first five nodes to join are all in zones a and b, so they are a bad choice of voters
			o.addServer().start()
			o.must(o.WaitHealthy(o.t.Context()))
		}

		for _, zone := range "abc" {
			o.await("a zone may fail", func() bool { h := o.health(); return h.GetHealthy() && h.GetZoneMayFail() })
			o.awaitReady()

			for _, s := range o.inZone(zone) {
				s.powerCut(0)
			}

			o.must(o.writeEveryType())
			for _, s := range o.list() {
				if p := s.running(); p != nil {
					o.must(p.Node.Serving())
				}
			}

			for _, s := range o.inZone(zone) {
				s.start()
			}
		}
	})
}

func TestOnlyPossiblyPartitionedNodeReportsNotReady(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 5, Shards: 8}, func(o *operator) {
		all := o.list()
		staysReady := func(servers ...*server) {
			t.Helper()
			for begin := time.Now(); time.Since(begin) < 30*time.Second; time.Sleep(100 * time.Millisecond) {
				for _, s := range servers {
					o.must(s.running().Node.Serving())
				}
			}
		}

		o.awaitReady()
		staysReady(all...)
		heal := o.isolate(all[0])

		staysReady(all[1:]...)
		if all[0].running().Node.Serving() == nil {
			t.Error("a node that is cut off from all others is ready")
		}

		heal()
		o.awaitHealthy()
		all[4].powerCut(0)
		all[3].powerCut(0)
		staysReady(all[:3]...) // some shards have no majority
		all[3].start()
		all[4].start()
		o.awaitHealthy()
		o.awaitReady()

		for _, s := range all[2:] {
			s.kill()
		}

		time.Sleep(30 * time.Second)
		staysReady(all[:2]...) // the catalog has lost its majority too, but clients have no healthier node to switch to
	})
}

// The SDK retries an expensive read only if the first node fails a health check. That must work even though a partitioned
// node still reports itself as ready for a while.
func TestExpensiveReadFailsOverFromPartitionedNode(t *testing.T) {
	testenv.Slow(t)
	const readTimeout = 8 * time.Second // allows for a split vote, but expires while the partitioned node still reports ready

	partitions := []struct {
		name               string
		incoming, outgoing bool
	}{{"both ways", true, true}, {"cannot receive", true, false}, {"cannot send", false, true}}

	for _, p := range partitions {
		for role, leads := range map[string]bool{"leads the catalog": true, "follows": false} {
			t.Run(p.name+", "+role, func(t *testing.T) {
				operate(t, Options{Nodes: 5, Shards: 2}, func(o *operator) {
					o.awaitReady() // a node tolerates a missing leader only after it has been ready once
					first, other := o.preferredServer()
					leader := other.running().Node
					if leads {
						leader = first.running().Node
					}

					o.must(leader.Transfer(o.t.Context(), serve.CatalogGroup, leader.ID()))
					o.expectThoroughCheckPasses() // otherwise the SDK would retry every slow call
					defer o.cutOff(first, p.incoming, p.outgoing)()

					ctx, cancel := context.WithTimeout(o.t.Context(), readTimeout)
					defer cancel()

					for _, err := range o.sdk.Counters().List(ctx, nil) {
						o.must(err)
					}
				})
			})
		}
	}
}

// A node waits for its own copy of the flags before it responds to a write, which it cannot do while its disk is stalled.
func TestSlowWriteFailsOverFromNodeWithStalledDisk(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		o.awaitReady()
		first, other := o.preferredServer()
		leader := other.running().Node
		o.must(leader.Transfer(o.t.Context(), serve.CatalogGroup, leader.ID()))

		resume := first.currentDisk().Stall()
		defer resume()

		document := `{"flags": {"beta": {"state": "ENABLED", "variants": {"on": true}, "defaultVariant": "on"}}}`
		_, err := o.sdk.Flags().Set("shop", nil).Apply(o.t.Context(), document, nil)
		o.must(err)
	})
}

// The node can still commit the write through the third node, but its own copy of the flags never receives it.
func TestWriteFailsOverFromNodeThatIsCutOffFromTheCatalogLeader(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		o.awaitReady()
		first, other := o.preferredServer()
		leader := other.running().Node
		o.must(leader.Transfer(o.t.Context(), serve.CatalogGroup, leader.ID()))

		for _, link := range []network.Link{{From: first.ip, To: other.ip}, {From: other.ip, To: first.ip}} {
			o.net.Cut(link)
			defer o.net.Heal(link)
		}

		// After these calls, the node knows that it must use the relay, so its queries are fast.
		for range 3 {
			_, _, err := first.running().Node.Query(o.t.Context(), serve.CatalogGroup, nil)
			o.must(err)
		}

		document := `{"flags": {"beta": {"state": "ENABLED", "variants": {"on": true}, "defaultVariant": "on"}}}`
		o.ok(flagspb.NewFlagsClient(o.sdk.Conn().(*conn.Conn).Retrying()).Apply(o.t.Context(), &flagspb.ApplyRequest{Project: "shop", Document: document}))
	})
}

// A ban waits for the other nodes twice, which takes longer than the SDK waits before it hedges an ordinary call.
func TestWriteThatWaitsForSilentNodeIsNotPreemptedByItsHedges(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		o.awaitReady()
		o.ok(suggestpb.NewSuggestClient(o.sdk.Conn()).PutIndex(o.t.Context(), &suggestpb.SuggestIndex{Index: "shop"}))

		first, silent := o.preferredServer()
		leader := first.running().Node
		o.must(leader.Transfer(o.t.Context(), serve.CatalogGroup, leader.ID()))

		// Gossip through the third node keeps the silent one alive, so every attempt waits for it.
		link := network.Link{From: first.ip, To: silent.ip}
		o.net.Cut(link)
		defer o.net.Heal(link)

		o.ok(o.sdk.Suggest().Index("shop").PutRule(o.t.Context(), "spam", suggest.RuleConfig{Action: suggest.Ban, Words: []string{"spam"}}))
	})
}

// expectThoroughCheckPasses fails the test unless the SDK's preferred node passes a health check with pb.HeaderThorough set.
func (o *operator) expectThoroughCheckPasses() {
	ctx := metadata.AppendToOutgoingContext(o.t.Context(), pb.HeaderThorough, "yes")
	health, err := grpc_health_v1.NewHealthClient(o.sdk.Conn()).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	if health.GetStatus() != grpc_health_v1.HealthCheckResponse_SERVING {
		o.t.Errorf("got %v, %v from a healthy node, want SERVING", health, err)
	}
}

// preferredServer returns the server that the SDK tries first for plain gRPC calls (those not batched into frames), and another
// server that is a voter in the catalog group.
func (o *operator) preferredServer() (first, other *server) {
	var asked peer.Peer
	o.ok(pb.NewDataClient(o.sdk.Conn()).ClusterMap(o.t.Context(), &pb.ClusterMapRequest{}, grpc.Peer(&asked)))

	for _, s := range o.list() {
		if strings.HasPrefix(asked.Addr.String(), s.ip+":") {
			first = s
		} else if other == nil {
			other = s
		}
	}
	return first, other
}
