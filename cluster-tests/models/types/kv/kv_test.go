package kv

import (
	"math"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	machine "github.com/holdfastdb/holdfast/fsm/types/kv"
)

// drawAction returns an action of a shape that the API or the Redis protocol can cause.
func drawAction(t *rapid.T) *pb.Action {
	values := rapid.SampledFrom([]string{"", "0", "1", "-1", "01", "+1", "-0", "1\n", "x", "9223372036854775807", "-9223372036854775808", "9223372036854775808"})
	rarely := func(label string) bool { return rapid.IntRange(0, 4).Draw(t, label) == 0 }

	a := &pb.Action{
		Kind:         rapid.SampledFrom([]pb.Action_Kind{pb.Action_READ, pb.Action_SET, pb.Action_SET, pb.Action_DELETE, pb.Action_INCREMENT, pb.Action_EXPIRE}).Draw(t, "kind"),
		Key:          rapid.SampledFrom([]string{"a", "{a}b", "@1/a"}).Draw(t, "key"),
		ReturnsValue: rapid.Bool().Draw(t, "returns_value"),
	}

	if a.Kind == pb.Action_SET || a.Kind == pb.Action_EXPIRE {
		a.Expiry = rapid.SampledFrom([]pb.Action_Expiry{pb.Action_NEVER, pb.Action_KEEP, pb.Action_AFTER, pb.Action_AFTER, pb.Action_AT}).Draw(t, "expiry")
		a.ExpiryMs = rapid.SampledFrom([]int64{1, 10, 1000, 3_600_000, 0, -1, 1_700_003_600_123, math.MaxInt64, math.MinInt64}).Draw(t, "expiry_ms")
	}
	if (a.Kind == pb.Action_SET || a.Kind == pb.Action_DELETE) && rarely("conditional") {
		a.IfValue = []byte(values.Draw(t, "if_value"))
	}

	switch a.Kind {
	case pb.Action_SET:
		a.Value = []byte(values.Draw(t, "value"))
		a.IfAbsent = rarely("if_absent")
		a.IfPresent = rarely("if_present")
	case pb.Action_INCREMENT:
		a.Delta = rapid.SampledFrom([]int64{0, 1, -1, math.MaxInt64, math.MinInt64}).Draw(t, "delta")
	case pb.Action_EXPIRE:
		hasTime := a.Expiry == pb.Action_AFTER || a.Expiry == pb.Action_AT
		a.IfPersistent = rarely("if_persistent")
		a.IfExpiring = rarely("if_expiring")
		a.IfLater = hasTime && rarely("if_later")
		a.IfEarlier = hasTime && rarely("if_earlier")
	case pb.Action_READ, pb.Action_DELETE:
	}
	return a
}

func TestStateMachineMatchesModel(t *testing.T) {
	modelstest.Messages(t, machine.Type(), Type(), func(t *rapid.T) (uint8, proto.Message) {
		tx := &pb.Transaction{Actions: rapid.SliceOfN(rapid.Custom(drawAction), 1, 3).Draw(t, "actions")}
		op := machine.OpFor(tx.Actions)
		if op == machine.OpWrite {
			tx.MaxGrowth = rapid.SampledFrom([]*int64{nil, nil, new(int64(0)), new(int64(66))}).Draw(t, "max_growth")
		}
		return op, tx
	})
}
