package chaos

import (
	"cmp"
	"fmt"
	"os"
	"runtime/debug"
	"strconv"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
)

// This test runs histories until $OPS operations have been checked. By default, all data types get about the same number of
// operations. If $BURST is set, most operations are rate-limit checks, sent in bursts of that size.
func TestManySplits(t *testing.T) {
	want, err := strconv.Atoi(os.Getenv("OPS"))
	if err != nil {
		t.Skip("takes minutes: run make chaos-splits")
	}
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(7 << 30))

	s := readSettings(t)
	splits := 0
	moved := 0

	faults := make(map[string]int)
	opCounts := make(models.OpCounts)
	for seed := s.seed; opCounts.Total() < want && !t.Failed(); seed++ {
		name := fmt.Sprint("splits-", seed)
		t.Run(name, func(t *testing.T) {
			p := s.plan(splitting, cmp.Or(s.nodes, 3))
			p.Seed, p.Dir = seed, artefacts(t, s.dir, name)
			p.Types = all.InBursts(cmp.Or(s.burst, all.SmallBurst))
			p.BalanceTypes = s.burst == 0
			p.ThinkTime, p.FaultInterval = 100*time.Millisecond, 2500*time.Millisecond // slower pace, so the bursts get enough CPU time
			res := Run(t, *p)
			res.failOnViolations(t)
			splits += res.Splits
			moved += res.Moved
			opCounts.Add(res.Shares)

			for _, f := range res.Faults {
				faults[f.Kind]++
			}
		})
		t.Logf("so far %d operations, %d splits, %d moved operations; faults: %v", opCounts.Total(), splits, moved, faults)
	}

	t.Log("\n" + opCounts.Table())
	if names := opCounts.Underrepresented(all.Types()); s.burst == 0 && len(names) > 0 {
		t.Errorf("data types %q each got less than 5 percent of the operations", names)
	}
}
