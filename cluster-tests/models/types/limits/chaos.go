package limits

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Each shard has several callers. Writers and readers compete for the same keys, some callers exceed limits of every
// algorithm, and one has the SDK decide locally from leased tokens.
const (
	keysPerShard           = 2 // number of keys in use at the same time
	writersPerKey          = 2
	limitedCallersPerShard = 2 // callers that use denyingPolicies
	// epochDuration is how long a key is used before the next one. It is short because the expensive checkers examine at
	// most 1,000 operations per key.
	epochDuration = 2 * time.Second
	numEpochs     = 90 // after this many epochs, the keys are reused from the start
)

// resourceCounted has a limit that is never reached, so its counters include every check.
const resourceCounted = "counted"

// resourceOverload is the resource that HitHotKey uses. Its limit never denies, and the test does not verify its counters.
const resourceOverload = "crowded"

// resourceCrossShard has one per-client and one per-IP policy, so a check must take tokens from counters in two shards
// atomically. Only the per-client policy ever denies.
const resourceCrossShard = "crossed"

// neverDenyingPolicies have limits that the test cannot reach.
var neverDenyingPolicies = []*pb.CreatePolicyRequest{
	{Name: resourceCounted, Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: endlessWindowSeconds},
	{Name: resourceOverload, Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: endlessWindowSeconds},
}

// crossShardPolicies apply to resourceCrossShard.
var crossShardPolicies = []*pb.CreatePolicyRequest{
	{Name: "crossed-by-client", Resource: resourceCrossShard, Algorithm: "token_bucket", RateLimit: 10, TimeWindow: 1, BurstCapacity: 10},
	{Name: "crossed-by-address", Resource: resourceCrossShard, Scope: "ip", Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: endlessWindowSeconds},
}

// leasedPolicy is the policy for requests that the SDK decides from leased tokens.
var leasedPolicy = &pb.CreatePolicyRequest{Name: "leased", Algorithm: "token_bucket", RateLimit: 200, TimeWindow: 1, BurstCapacity: 100, OnUnavailable: "deny"}

// denyingPolicies have limits that the workload exceeds. Each applies to the resource of the same name.
var denyingPolicies = []*pb.CreatePolicyRequest{
	{Name: "token_bucket", Algorithm: "token_bucket", RateLimit: 20, TimeWindow: 1, BurstCapacity: 10},
	{Name: "sliding_window", Algorithm: "sliding_window", RateLimit: 20, TimeWindow: 2},
	{Name: "sliding_log", Algorithm: "sliding_log", RateLimit: 20, TimeWindow: 2},
	{Name: "leaky_bucket", Algorithm: "leaky_bucket", RateLimit: 20, TimeWindow: 1, BurstCapacity: 5},
	{Name: "concurrency", Algorithm: "concurrency", RateLimit: 3, TimeWindow: 60},
	{Name: "few", Algorithm: "fixed_window", RateLimit: 50, TimeWindow: endlessWindowSeconds},
}

// chaosLoad is the workload for clusters of real processes.
type chaosLoad struct {
	begin  time.Time
	shards []uint32
	keys   map[uint32][]string // by shard: the keys of the first epoch, then those of the second, and so on
	// addresses maps each shard to an IP address whose counter is in that shard.
	addresses       map[uint32]string
	belowRulesLevel bool // the cluster starts below fsm.RulesLevel
}

func newChaosLoad() models.Load {
	return &chaosLoad{keys: make(map[uint32][]string), addresses: make(map[uint32]string)}
}

// Prepare implements models.Preparer: it creates the policies and finds keys for each shard.
func (l *chaosLoad) Prepare(ctx context.Context, proc *models.Process) error {
	l.belowRulesLevel = proc.OldRules
	for _, req := range slices.Concat(neverDenyingPolicies, crossShardPolicies, []*pb.CreatePolicyRequest{leasedPolicy}, denyingPolicies) {
		if _, err := CreateAndAssignPolicy(ctx, proc.Client, req); err != nil {
			return err
		}
	}

	s, err := corepb.NewClusterClient(proc.Client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
	if err != nil {
		return fmt.Errorf("read the list of shards: %w", err)
	}

	for _, shard := range s.Shards {
		if shard.Info.Shard != 0 {
			l.shards = append(l.shards, shard.Info.Shard)
		}
	}

	missing := len(l.shards) * (keysPerShard*numEpochs + 1)
	for i := 0; missing > 0; i++ {
		key := fmt.Sprintf("key-%d", i)
		address := fmt.Sprintf("10.1.%d.%d", i/250%250, i%250)
		if shard := shardOf(s.Shards, "client:"+key); len(l.keys[shard]) < keysPerShard*numEpochs {
			l.keys[shard] = append(l.keys[shard], key)
			missing--
		}

		if shard := shardOf(s.Shards, "ip:"+address); l.addresses[shard] == "" {
			l.addresses[shard] = address
			missing--
		}
	}

	l.begin = time.Now()
	return nil
}

// shardOf returns the shard of a routing key.
func shardOf(shards []*corepb.ShardStatus, key string) uint32 {
	slot := uint32(routing.Slot(key))
	i := slices.IndexFunc(shards, func(s *corepb.ShardStatus) bool {
		return s.Info.Shard != 0 && slot >= s.Info.FirstSlot && slot <= s.Info.LastSlot
	})
	return shards[i].Info.Shard
}

// key returns a key of the shard from the current epoch.
func (l *chaosLoad) key(shard uint32, keyIndex int) string {
	return l.keys[shard][keyIndex+keysPerShard*int(time.Since(l.begin)/epochDuration%numEpochs)]
}

// Callers implements models.Load.
func (l *chaosLoad) Callers() (all []models.Caller) {
	for _, shard := range l.shards {
		for keyIndex := range keysPerShard {
			stepFor := func(kind string) func(proc *models.Process) error {
				return func(proc *models.Process) error {
					_, err := decide(proc, kind, sdklimits.Request{Client: l.key(shard, keyIndex), Resource: resourceCounted})
					return err
				}
			}

			all = append(all, slices.Repeat([]models.Caller{{Step: stepFor(KindCheck)}}, writersPerKey)...)
			all = append(all, models.Caller{ReadOnly: true, Step: stepFor(KindPeek)})
		}

		limitedCaller := models.Caller{Step: func(proc *models.Process) error {
			req := sdklimits.Request{Client: l.key(shard, proc.Rand.IntN(keysPerShard)), Resource: denyingPolicies[proc.Rand.IntN(len(denyingPolicies))].Name}
			d, err := decide(proc, KindCheck, req)
			if err == nil && d.ReleaseToken != "" {
				err = release(proc, req, d.ReleaseToken)
			}
			return err
		}}

		all = append(all, slices.Repeat([]models.Caller{limitedCaller}, limitedCallersPerShard)...)
		all = append(all, models.Caller{Step: func(proc *models.Process) error {
			req := sdklimits.Request{Client: l.key(shard, proc.Rand.IntN(keysPerShard)), IP: l.addresses[l.randomOtherShard(shard, proc)], Resource: resourceCrossShard}
			_, err := decide(proc, KindCheck, req)
			return err
		}}, models.Caller{Step: func(proc *models.Process) error {
			kind := KindLease
			if proc.Rand.IntN(8) == 0 {
				kind = KindCheck // competes with the leases, and lets the model learn which limits apply to them
			}
			_, err := decide(proc, kind, sdklimits.Request{Client: l.key(shard, 0), Resource: leasedPolicy.Name})
			return err
		}})
	}

	return all
}

// randomOtherShard returns a random shard other than the given one.
func (l *chaosLoad) randomOtherShard(shard uint32, proc *models.Process) uint32 {
	others := slices.DeleteFunc(slices.Clone(l.shards), func(s uint32) bool { return s == shard })
	return others[proc.Rand.IntN(len(others))]
}

// HitHotKey implements models.Overloader.
func (l *chaosLoad) HitHotKey(ctx context.Context, cl *client.Client, shard uint32) {
	_, _ = cl.Limits().Check(ctx, sdklimits.Request{Client: l.keys[shard][0], Resource: resourceOverload})
}

// MayFail implements models.FailureAllower: the SDK waits only two seconds for a lease, and has no fallback until it has
// received its first lease.
func (l *chaosLoad) MayFail(op *history.Op) bool {
	in, ok := op.Input.(Op)
	return ok && in.Kind == KindLease
}

// Judge implements models.Judge.
func (l *chaosLoad) Judge(ops []history.Op, at models.ShardTimes) models.CheckResult {
	j := checkOverAdmission(ops, rulesOf(append([]*pb.CreatePolicyRequest{leasedPolicy}, denyingPolicies...)...), at)
	j.Add(checkCounters(ops))
	return j
}

// CountUnexpectedUnverifiable implements models.UnverifiableCounter. Reads that precede a counter's first acknowledged check
// are expected to be unverifiable, because the model does not know the counter's limits yet.
func (l *chaosLoad) CountUnexpectedUnverifiable(ops []history.Op, unclear []*history.Op) (n int) {
	for _, op := range unclear {
		if _, ok := op.Input.(Op); ok {
			n++
		}
	}
	return n - countEarlyReads(ops)
}

// countEarlyReads counts the reads of a counter that precede its first acknowledged check. The model learns a counter's
// limits from that check, so only checkCounters can verify these reads.
func countEarlyReads(ops []history.Op) (n int) {
	first := make(map[string]uint64) // position in the log of the first acknowledged check, by client
	for _, o := range ops {
		in, ok := o.Input.(Op)
		if !ok || in.Kind != KindCheck || in.Request.Resource != resourceCounted || o.Outcome != history.Definite {
			continue
		}
		if at, ok := first[in.Request.Client]; !ok || o.Trace.Index < at {
			first[in.Request.Client] = o.Trace.Index
		}
	}

	for _, o := range ops {
		if in, ok := o.Input.(Op); ok && in.Kind == KindPeek && o.Outcome == history.Definite {
			if at, ok := first[in.Request.Client]; !ok || o.Trace.Index < at {
				n++
			}
		}
	}
	return n
}

// Sequences implements models.Sequencer. It excludes leases, concurrency limits and multi-limit checks. Operations after
// an unknown outcome are checked only if the limit never denies.
func (l *chaosLoad) Sequences() models.LinearizabilitySpec {
	rules := rulesOf(slices.Concat(neverDenyingPolicies, denyingPolicies)...)
	delete(rules, resourceOverload)
	if l.belowRulesLevel { // only the log shows when sliding windows switched to rounding down, so only the log replay checks them
		maps.DeleteFunc(rules, func(_ string, p limits.Params) bool { return p.Algorithm == limits.SlidingWindow })
	}

	resource := func(op *history.Op) string { return op.Input.(Op).Request.Resource }
	return models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(Op)
			p, hasRules := rules[in.Request.Resource]
			return in.Request.Resource + "/" + in.Request.Client, ok && hasRules && p.Algorithm != limits.Concurrency
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			p := rules[resource(ops[0])]
			return Sequence(p), CanCheckSequence(p, ops)
		},
		StopAt: func(op *history.Op) bool { return op.Outcome == history.Unknown && resource(op) != resourceCounted },
	}
}
