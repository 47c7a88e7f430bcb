package usage

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func sumOfTotals(t *testing.T, c messagetest.Cluster) map[string]uint32 {
	t.Helper()
	sum := make(map[string]uint32)
	for _, s := range c {
		run, err := messagetest.Do[pb.RunRow](s, OpTotals, &pb.ExperimentRun{Run: 1})
		if err != nil {
			t.Fatal(err)
		}

		sum["crossovers"] += run.Crossovers
		for _, arm := range run.Arms {
			sum[arm.Variant] += arm.Exposures
			for metric, n := range arm.Conversions {
				sum[fmt.Sprint(arm.Variant, "/", metric)] += n
			}
		}
	}

	return sum
}

func TestUnitsAreCountedOnceAfterMovingBetweenShards(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		reference := messagetest.NewCluster(t, Type(), 1) // a single shard whose rows never move
		random := rand.New(rand.NewPCG(1, 1))
		return func(c messagetest.Cluster) {
			compareOp := func(slot uint16, op uint8, req interface{ MarshalVT() ([]byte, error) }) {
				body, _ := req.MarshalVT()
				if got, want := c.ShardAt(slot).Call(op, body), reference[0].Call(op, body); got.Err() != nil || string(got.Body) != string(want.Body) {
					t.Fatalf("operation %d {%v}: got %v, want %v", op, req, got, want)
				}
			}

			for range 150 {
				n := random.Uint32N(64)
				req := &pb.UnitEvent{Run: 1, Unit: []byte{byte(n)}, Variant: fmt.Sprint(random.IntN(4)), Metric: random.Uint32N(3)}
				if !c[0].LegacyRows {
					req.Slot = new(n << 10)
				}

				compareOp(uint16(n<<10), []uint8{OpExpose, OpConvert}[random.IntN(2)], req)
				report := &pb.UsageReport{Project: fmt.Sprint(n % 8), Served: []*pb.Served{{Key: "a/b", Variant: req.Variant, Count: 1}}}
				compareOp(routing.Slot(report.RoutingKey()), OpReport, report)
				compareOp(routing.Slot(report.RoutingKey()), OpUsage, &pb.UsageQuery{Project: report.Project, Keys: []string{"a/b"}})
			}

			if got, want := sumOfTotals(t, c), sumOfTotals(t, reference); !maps.Equal(got, want) {
				t.Errorf("got totals %v, want %v", got, want)
			}

			dropped := c.Restore(2)
			for _, s := range dropped {
				if _, err := messagetest.Do[pb.Acknowledged](s, OpDrop, &pb.ExperimentRun{Run: 1}); err != nil {
					t.Fatal(err)
				}
			}

			if rows := dropped.Restore(3).Advance(RetentionDays * Day); rows != 0 {
				t.Errorf("got %d rows after the retention period, want 0", rows)
			}
		}
	})
}
