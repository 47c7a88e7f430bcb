package sessions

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

// saveMany runs random saves, drops and sweeps and returns a hash of all results and of the final state.
func saveMany(s *shard, seed uint64) string {
	chance, hash := rand.New(rand.NewPCG(seed, 1)), sha256.New()
	for i := range 2000 {
		s.now += fsm.Time(chance.Int64N(10 * minute))
		token := Hash{byte(chance.IntN(8))}
		var r fsm.Result
		switch chance.IntN(4) {
		case 0:
			s.sweep()
		case 1:
			r = s.do(OpDrop, &DropRequest{token})
		default:
			r = s.do(OpSave, &SaveRequest{token, s.now + fsm.Time(chance.Int64N(2*hour)-minute), []byte{byte(i)}})
		}
		fmt.Fprintf(hash, "%d %x\n", r.Code, r.Body)
	}
	s.sync()
	for _, k := range slices.Sorted(maps.Keys(s.kept.Keys)) {
		fmt.Fprintf(hash, "%x %x\n", k, s.kept.Keys[k])
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
}

// During an upgrade, replicas apply parts of the same log with this build and with an earlier one. Their states must be
// equal. The hashes come from a build without feature levels.
func TestLevel0SavesKeepTheirMeaning(t *testing.T) {
	for seed, want := range []string{"5438a26c1d04db97", "e5c4f42dfdb73980", "c49be2e4dcb70c7d"} {
		s := newShard(t)
		s.level = 0
		if got := saveMany(s, uint64(seed)); got != want {
			t.Errorf("seed %d: %s, want %s", seed, got, want)
		}
	}
}
