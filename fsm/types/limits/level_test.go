package limits

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// old runs random commands at feature level 0 and returns a hash of all results and of the state after each command.
func old(s *shard, seed uint64) string {
	chance := rand.New(rand.NewPCG(seed, 1))
	hash := sha256.New()
	algorithms := append([]Algorithm{TokenBucket, LeakyBucket}, everyAlgorithm...)
	rules := make([]Limit, 4)
	change := func(i int) {
		p := Params{Algorithm: algorithms[chance.IntN(len(algorithms))], Rate: 1 + chance.Uint32N(20), Window: 1 + chance.Int64N(30_000)}
		if p.Algorithm.Bursts() {
			p.Burst = 1 + chance.Uint32N(30)
		}
		rules[i] = limit(byte(i), p)
	}
	for i := range rules {
		change(i)
	}
	var leases []LeaseReturn
	for range 3000 {
		s.now += fsm.Time(chance.IntN(4000))
		if chance.IntN(5) == 0 {
			change(chance.IntN(len(rules)))
		}
		first := chance.IntN(len(rules))
		some := rules[first : first+1+chance.IntN(len(rules)-first)]
		weight, id := chance.Uint32N(6), 1+chance.Uint64N(8)
		var r fsm.Result
		switch chance.IntN(8) {
		case 0:
			r = s.do(OpReserve, &ReserveRequest{id, 1 + chance.Int64N(20_000), TakeRequest{weight, some}})
		case 1:
			q := SettleRequest{ID: id, Mode: Confirm + SettleMode(chance.IntN(2)), Actual: chance.Uint32N(8)}
			for i := range some {
				q.Keys = append(q.Keys, some[i].Key)
			}
			r = s.do(OpSettle, &q)
		case 2:
			r = s.do(OpLease, &LeaseRequest{weight, 1 + chance.Int64N(5000), leases, some})
			leases = nil
			if g, err := DecodeLeaseResult(r.Body); err == nil && g.ID != 0 {
				leases = []LeaseReturn{{g.ID, chance.Uint32N(g.Granted + 1)}}
			}
		case 3:
			s.sweep()
		case 4:
			if chance.IntN(10) == 0 {
				r = s.do(OpReset, &ResetRequest{Keys: []Key{some[0].Key}})
			}
		default:
			r = s.do(OpTake, &TakeRequest{weight, some})
		}
		fmt.Fprintf(hash, "%d %x\n", r.Code, r.Body)
		for _, k := range slices.Sorted(maps.Keys(s.kept.Keys)) {
			fmt.Fprintf(hash, "%x %x\n", k, s.kept.Keys[k])
		}
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
}

// During an upgrade, replicas apply parts of the same log with this build and with an earlier one. Their states must be
// equal. The hashes come from a build without feature levels.
func TestLevel0EntriesKeepTheirMeaning(t *testing.T) {
	for seed, want := range []string{"520b691f9ad891de", "e9045093a96e51ab", "7912d5076f32301b"} {
		s := newShard(t)
		s.level = 0
		if got := old(s, uint64(seed)); got != want {
			t.Errorf("seed %d: %s, want %s", seed, got, want)
		}
	}
}
