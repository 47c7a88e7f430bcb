package usage

import (
	"fmt"
	"math"
	"strconv"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

func do[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](t *testing.T, s *messagetest.Shard, op uint8, req PQ) PR {
	t.Helper()
	resp, err := messagetest.Do[R, PR](s, op, req)
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

// reportCount reports n evaluations of a variant of the flag "f", and returns the flag's stored usage.
func reportCount(t *testing.T, s *messagetest.Shard, variant string, n uint64) []*pb.VariantDays {
	t.Helper()
	do[pb.Acknowledged](t, s, OpReport, &pb.UsageReport{Project: "p", Served: []*pb.Served{{Key: "f", Variant: variant, Count: n}}})
	return do[pb.UsageRows](t, s, OpUsage, &pb.UsageQuery{Project: "p", Env: "default", Keys: []string{"f"}}).Rows[0].Variants
}

func TestUsageExpires(t *testing.T) {
	s := messagetest.New(t, Type())
	reportCount(t, s, "old", 1)

	for range RetentionDays + 5 {
		s.Now += Day
		s.Sweep()
		reportCount(t, s, "on", 2)
	}

	if got := reportCount(t, s, "on", 3); len(got) != 1 || len(got[0].Days) != RetentionDays || got[0].Counts[RetentionDays-1] != 5 {
		t.Errorf("got %v, want one variant with 90 daily counts, and a count of 5 for today", got)
	}

	s.Now += RetentionDays * Day
	if s.Sweep(); s.Rows() != 0 || s.Expiries() != 0 {
		t.Errorf("got %d rows and %d expiries, want none", s.Rows(), s.Expiries())
	}
}

func TestUsageIsBounded(t *testing.T) {
	s := messagetest.New(t, Type())
	for i := range MaxVariants + 1 {
		reportCount(t, s, strconv.Itoa(i), 2)
	}

	if got := reportCount(t, s, "7", math.MaxUint64); len(got) != MaxVariants || got[0].Variant != "1" || got[MaxVariants-1].Counts[0] != math.MaxUint64 {
		t.Errorf("got %v, want the last 100 variants and no overflow", got)
	}
}

func TestUnitIsCountedOnceForFirstVariant(t *testing.T) {
	s := messagetest.New(t, Type())
	for i, step := range []struct {
		op      uint8
		variant string
		metric  uint32
		want    bool
	}{
		{OpConvert, "", 0, false}, {OpExpose, "a", 0, true}, {OpExpose, "a", 0, false}, {OpExpose, "b", 0, false},
		{OpExpose, "c", 0, false}, {OpConvert, "", 2, true}, {OpConvert, "", 2, false}, {OpConvert, "", 1, true},
	} {
		if got := do[pb.Recorded](t, s, step.op, &pb.UnitEvent{Run: 1, Unit: []byte("u"), Variant: step.variant, Metric: step.metric}); got.Counted != step.want {
			t.Errorf("step %d: counted %v, want %v", i, got.Counted, step.want)
		}
	}

	want := &pb.RunRow{Arms: []*pb.Arm{{Variant: "a", Exposures: 1, Conversions: []uint32{0, 1, 1}}}, Crossovers: 1}
	if got := do[pb.RunRow](t, s, OpTotals, &pb.ExperimentRun{Run: 1}); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestDroppedRunIsDeletedInBatches(t *testing.T) {
	s := messagetest.New(t, Type())
	expose := func(run uint64, unit int) {
		do[pb.Recorded](t, s, OpExpose, &pb.UnitEvent{Run: run, Unit: fmt.Append(nil, unit), Variant: "a"})
	}

	expose(1, 0)
	expose(3, 0)
	const otherRunRows = 4

	for i := range unitsPerSweep + 10 {
		expose(2, i)
	}

	do[pb.Acknowledged](t, s, OpDrop, &pb.ExperimentRun{Run: 2})
	for _, step := range []struct {
		wait fsm.Time
		want int
	}{{0, 11}, {1, 1}, {Day, 0}} {
		expose(2, -1) // ignored, because the run has been dropped
		s.Now += step.wait
		if s.Sweep(); s.Rows()-otherRunRows != step.want {
			t.Errorf("after %d ms: got %d rows of the run, want %d", step.wait, s.Rows()-otherRunRows, step.want)
		}
	}
}

func TestEncodingsDoNotChange(t *testing.T) {
	at := &timestamppb.Timestamp{Seconds: 9}
	messagetest.Golden(t, "report", &pb.UsageReport{Project: "p", Env: "e", Served: []*pb.Served{{Key: "f", Variant: "v", Count: 3}}})
	messagetest.Golden(t, "usage", &pb.UsageRow{Variants: []*pb.VariantDays{{Variant: "v", LastMs: 1, Days: []uint32{2}, Counts: []uint64{3}}}})
	messagetest.Golden(t, "event", &pb.UnitEvent{Run: 1, Unit: []byte{2}, Variant: "v", Metric: 3})
	messagetest.Golden(t, "recorded", &pb.Recorded{Counted: true})
	messagetest.Golden(t, "drop", &pb.ExperimentRun{Run: 1})
	messagetest.Golden(t, "unit", &pb.UnitRow{Arm: 2, Converted: 3, Crossed: true})
	messagetest.Golden(t, "run", &pb.RunRow{Arms: []*pb.Arm{{Variant: "v", Exposures: 1, Conversions: []uint32{2}}}, Crossovers: 3, DroppedMs: 4, Swept: []byte{5}})
	messagetest.Golden(t, "experiment", &pb.StoredExperiment{
		Run: 1, Discarded: true, Experiment: &pb.Experiment{Key: "f", Control: "c", Metrics: []string{"m"}, StartedAt: at, StoppedAt: at},
	})

	messagetest.Golden(t, "webhook", &pb.StoredWebhook{
		Id: 1, Project: "p", Webhook: &pb.Webhook{Name: "n", Url: "u", Envs: []string{"e"}, Error: "x"},
		SealedSecret: []byte{2}, Positions: []*pb.WebhookPosition{{Env: "e", Revision: 3}},
	})
}
