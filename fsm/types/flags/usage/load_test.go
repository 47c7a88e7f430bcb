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

func TestMovedUnitsAreCountedOnceForTheirVariant(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		still := messagetest.NewCluster(t, Type(), 1)
		random := rand.New(rand.NewPCG(1, 1))
		return func(c messagetest.Cluster) {
			both := func(slot uint16, op uint8, q interface{ MarshalVT() ([]byte, error) }) {
				body, _ := q.MarshalVT()
				if got, want := c.At(slot).Call(op, body), still[0].Call(op, body); got.Err() != nil || string(got.Body) != string(want.Body) {
					t.Fatalf("operation %d {%v}: got %v, want %v", op, q, got, want)
				}
			}

			for range 150 {
				n := random.Uint32N(64)
				q := &pb.UnitEvent{Run: 1, Unit: []byte{byte(n)}, Variant: fmt.Sprint(random.IntN(4)), Metric: random.Uint32N(3)}
				if !c[0].Inherited {
					q.Slot = new(n << 10)
				}

				both(uint16(n<<10), []uint8{OpExpose, OpConvert}[random.IntN(2)], q)
				report := &pb.UsageReport{Project: fmt.Sprint(n % 8), Served: []*pb.Served{{Key: "a/b", Variant: q.Variant, Count: 1}}}
				both(routing.Slot(report.RoutingKey()), OpReport, report)
				both(routing.Slot(report.RoutingKey()), OpUsage, &pb.UsageQuery{Project: report.Project, Keys: []string{"a/b"}})
			}

			if got, want := sumOfTotals(t, c), sumOfTotals(t, still); !maps.Equal(got, want) {
				t.Errorf("got totals %v, want %v", got, want)
			}

			dropped := c.Restore(2)
			for _, s := range dropped {
				if _, err := messagetest.Do[pb.Acknowledged](s, OpDrop, &pb.ExperimentRun{Run: 1}); err != nil {
					t.Fatal(err)
				}
			}

			if rows := dropped.Restore(3).Pass(RetentionDays * Day); rows != 0 {
				t.Errorf("%d rows never expire", rows)
			}
		}
	})
}
