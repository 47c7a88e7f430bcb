package chaos

import (
	"cmp"
	"fmt"
	"os"
	"runtime/debug"
	"strconv"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
)

// This runs one history after another until OPS answers have been compared with the models.
func TestManySplits(t *testing.T) {
	want, err := strconv.Atoi(os.Getenv("OPS"))
	if err != nil {
		t.Skip("takes minutes: run make chaos-splits")
	}
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(7 << 30))
	s := readSettings(t)
	checked, splits, moved, faults, byType := 0, 0, 0, make(map[string]int), make(map[string]int)
	for seed := s.seed; checked < want && !t.Failed(); seed++ {
		name := fmt.Sprint("splits-", seed)
		t.Run(name, func(t *testing.T) {
			p := s.plan(splitting, cmp.Or(s.nodes, 3))
			p.Seed, p.Dir, p.Types = seed, artefacts(t, s.dir, name), all.InBursts(2048)
			p.Think, p.Pause = 100*time.Millisecond, 2500*time.Millisecond // leaves the CPUs to the bursts
			res := Run(t, *p)
			res.complain(t)
			checked, splits, moved = checked+res.Replayed, splits+res.Splits, moved+res.Moved
			for _, f := range res.Faults {
				faults[f.Kind]++
			}
			for name, n := range res.ByType {
				byType[name] += n
			}
		})
		t.Logf("so far %d answers checked by replay, %d splits, %d moved operations; by type, with local answers: %v; faults: %v", checked, splits, moved, byType, faults)
	}
}
