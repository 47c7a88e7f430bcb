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

// Each shard has several callers. Writers and readers compete for the same keys, some callers reach the limits of every
// algorithm, and one decides from leased tokens.
const (
	keysPerShard  = 2 // in use at a time
	writersPerKey = 2
	usersPerShard = 2 // callers of limits that deny
	// epoch is how long a key is used. It is short because expensive checks look at no more than 1,000 operations
	// of a key.
	epoch  = 2 * time.Second
	epochs = 90 // then the first keys are used again
)

// counted is the resource whose limit is never reached, so its counters have every check.
const counted = "counted"

// crowded is the resource that Press uses. Its limit never denies, and its counters are not checked.
const crowded = "crowded"

// crossed is the resource with two policies, one of which counts by address. So a check takes tokens from counters of
// two shards, or from neither. Only the policy that counts by client denies.
const crossed = "crossed"

// endless are the policies that never deny.
var endless = []*pb.CreatePolicyRequest{
	{Name: counted, Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: neverEnds},
	{Name: crowded, Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: neverEnds},
}

// crossing are the policies of crossed.
var crossing = []*pb.CreatePolicyRequest{
	{Name: "crossed-by-client", Resource: crossed, Algorithm: "token_bucket", RateLimit: 10, TimeWindow: 1, BurstCapacity: 10},
	{Name: "crossed-by-address", Resource: crossed, Scope: "ip", Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: neverEnds},
}

// leased is the resource for decisions from leases.
var leased = &pb.CreatePolicyRequest{Name: "leased", Algorithm: "token_bucket", RateLimit: 200, TimeWindow: 1, BurstCapacity: 100, OnUnavailable: "deny"}

// limited are the resources whose limits deny. Each has a policy of its own.
var limited = []*pb.CreatePolicyRequest{
	{Name: "token_bucket", Algorithm: "token_bucket", RateLimit: 20, TimeWindow: 1, BurstCapacity: 10},
	{Name: "sliding_window", Algorithm: "sliding_window", RateLimit: 20, TimeWindow: 2},
	{Name: "sliding_log", Algorithm: "sliding_log", RateLimit: 20, TimeWindow: 2},
	{Name: "leaky_bucket", Algorithm: "leaky_bucket", RateLimit: 20, TimeWindow: 1, BurstCapacity: 5},
	{Name: "concurrency", Algorithm: "concurrency", RateLimit: 3, TimeWindow: 60},
	{Name: "few", Algorithm: "fixed_window", RateLimit: 50, TimeWindow: neverEnds},
}

// chaosLoad is the load for clusters of real processes.
type chaosLoad struct {
	begin  time.Time
	shards []uint32
	keys   map[uint32][]string // by shard: the keys of the first epoch, then those of the second, and so on
	// addresses has an address for each shard. The counter of the address is in that shard.
	addresses map[uint32]string
	oldRules  bool
}

func newChaosLoad() models.Load {
	return &chaosLoad{keys: make(map[uint32][]string), addresses: make(map[uint32]string)}
}

// Prepare implements models.Preparer: it creates the policies and finds keys for each shard.
func (l *chaosLoad) Prepare(ctx context.Context, by *models.Process) error {
	l.oldRules = by.OldRules
	for _, q := range slices.Concat(endless, crossing, []*pb.CreatePolicyRequest{leased}, limited) {
		if _, err := MakePolicy(ctx, by.Client, q); err != nil {
			return err
		}
	}

	s, err := corepb.NewClusterClient(by.Client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
	if err != nil {
		return fmt.Errorf("read the list of shards: %w", err)
	}

	for _, shard := range s.Shards {
		if shard.Info.Shard != 0 {
			l.shards = append(l.shards, shard.Info.Shard)
		}
	}

	missing := len(l.shards) * (keysPerShard*epochs + 1)
	for i := 0; missing > 0; i++ {
		key := fmt.Sprintf("key-%d", i)
		address := fmt.Sprintf("10.1.%d.%d", i/250%250, i%250)
		if shard := shardOf(s.Shards, "client:"+key); len(l.keys[shard]) < keysPerShard*epochs {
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
func (l *chaosLoad) key(shard uint32, slot int) string {
	return l.keys[shard][slot+keysPerShard*int(time.Since(l.begin)/epoch%epochs)]
}

// Callers implements models.Load.
func (l *chaosLoad) Callers() (all []models.Caller) {
	for _, shard := range l.shards {
		for slot := range keysPerShard {
			ask := func(kind string) func(by *models.Process) error {
				return func(by *models.Process) error {
					_, err := decide(by, kind, sdklimits.Request{Client: l.key(shard, slot), Resource: counted})
					return err
				}
			}

			all = append(all, slices.Repeat([]models.Caller{{Step: ask(KindCheck)}}, writersPerKey)...)
			all = append(all, models.Caller{Reads: true, Step: ask(KindPeek)})
		}

		use := models.Caller{Step: func(by *models.Process) error {
			q := sdklimits.Request{Client: l.key(shard, by.Rand.IntN(keysPerShard)), Resource: limited[by.Rand.IntN(len(limited))].Name}
			d, err := decide(by, KindCheck, q)
			if err == nil && d.ReleaseToken != "" {
				err = release(by, q, d.ReleaseToken)
			}
			return err
		}}

		all = append(all, slices.Repeat([]models.Caller{use}, usersPerShard)...)
		all = append(all, models.Caller{Step: func(by *models.Process) error {
			q := sdklimits.Request{Client: l.key(shard, by.Rand.IntN(keysPerShard)), IP: l.addresses[l.another(shard, by)], Resource: crossed}
			_, err := decide(by, KindCheck, q)
			return err
		}}, models.Caller{Step: func(by *models.Process) error {
			kind := KindLease
			if by.Rand.IntN(8) == 0 {
				kind = KindCheck // competes with the leases, and shows the model which limits they belong to
			}
			_, err := decide(by, kind, sdklimits.Request{Client: l.key(shard, 0), Resource: leased.Name})
			return err
		}})
	}

	return all
}

// another returns a random other shard.
func (l *chaosLoad) another(shard uint32, by *models.Process) uint32 {
	others := slices.DeleteFunc(slices.Clone(l.shards), func(s uint32) bool { return s == shard })
	return others[by.Rand.IntN(len(others))]
}

// Press implements models.Overloader.
func (l *chaosLoad) Press(ctx context.Context, cl *client.Client, shard uint32) {
	_, _ = cl.Limits().Check(ctx, sdklimits.Request{Client: l.keys[shard][0], Resource: crowded})
}

// MayFail implements models.FailureAllower: the SDK waits only two seconds for a lease, and has no fallback before the first
// one.
func (l *chaosLoad) MayFail(op *history.Op) bool {
	in, ok := op.Input.(Op)
	return ok && in.Kind == KindLease
}

// Judge implements models.Judge.
func (l *chaosLoad) Judge(ops []history.Op, at models.ShardTimes) models.Judged {
	j := judgePromises(ops, rulesOf(append([]*pb.CreatePolicyRequest{leased}, limited...)...), at)
	j.Add(checkCounters(ops))
	return j
}

// Unclear implements models.Excuser: the model does not know a counter's limits before the first known check.
func (l *chaosLoad) Unclear(ops []history.Op, unclear []*history.Op) (n int) {
	for _, op := range unclear {
		if _, ok := op.Input.(Op); ok {
			n++
		}
	}
	return n - early(ops)
}

// early counts the reads of counters before the first known check. The model does not know the limits then, so these
// responses are only compared with what clients did.
func early(ops []history.Op) (n int) {
	first := make(map[string]uint64) // position in the log of the first known check, by client
	for _, o := range ops {
		in, ok := o.Input.(Op)
		if !ok || in.Kind != KindCheck || in.Request.Resource != counted || o.Outcome != history.Definite {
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

// Sequences implements models.Sequencer. It leaves out leases, slots, and limits that are taken together. What follows
// an operation of unknown outcome is only checked if the limit never denies.
func (l *chaosLoad) Sequences() models.Sequences {
	rules := rulesOf(slices.Concat(endless, limited)...)
	delete(rules, crowded)
	if l.oldRules { // only the log says when a sliding window began to round down, so the replay checks it alone
		maps.DeleteFunc(rules, func(_ string, p limits.Params) bool { return p.Algorithm == limits.SlidingWindow })
	}

	resource := func(op *history.Op) string { return op.Input.(Op).Request.Resource }
	return models.Sequences{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(Op)
			p, judged := rules[in.Request.Resource]
			return in.Request.Resource + "/" + in.Request.Client, ok && judged && p.Algorithm != limits.Concurrency
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			p := rules[resource(ops[0])]
			return Sequence(p), CanJudge(p, ops)
		},
		Until: func(op *history.Op) bool { return op.Outcome == history.Unknown && resource(op) != counted },
	}
}
