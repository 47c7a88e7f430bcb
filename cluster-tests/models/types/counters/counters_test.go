package counters

import (
	"math"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	"github.com/holdfastdb/holdfast/fsm/types/counters"
)

func TestStateMachineMatchesModel(t *testing.T) {
	numbers := rapid.SampledFrom([]int64{0, 1, 1, -1, -1, 2, 5, math.MaxInt64, math.MaxInt64 - 1, math.MinInt64, math.MinInt64 + 1})
	optional := rapid.OneOf(rapid.Just[*int64](nil), rapid.Ptr(numbers, false))
	switches := rapid.SampledFrom([]bool{false, false, true})
	ends := []*timestamppb.Timestamp{nil, nil, nil, {Seconds: 1}, {Seconds: 1_700_010_000, Nanos: 1_500_000}, {Seconds: 4_000_000_000}}
	modelstest.Messages(t, counters.Type(), Type(), func(t *rapid.T) (uint8, proto.Message) {
		key := rapid.SampledFrom([]string{"a", "a/b"}).Draw(t, "key")
		ttl := rapid.SampledFrom([]float64{0, 0, 1e-9, 0.01, 1, 4.35, 3600}).Draw(t, "ttl")

		end := rapid.SampledFrom(ends).Draw(t, "expires_at")
		if end != nil {
			ttl = 0
		}

		switch rapid.IntRange(0, 8).Draw(t, "operation") {
		case 0:
			return pb.OpGet, &pb.GetRequest{Key: key}
		case 1:
			return pb.OpDelete, &pb.DeleteRequest{Key: key}
		case 2, 3:
			return pb.OpSet, &pb.SetRequest{
				Key: key, Value: new(numbers.Draw(t, "value")), Ttl: ttl, ExpiresAt: end, KeepTtl: switches.Draw(t, "keep_ttl"),
				IfValue: optional.Draw(t, "if_value"), IfAbsent: switches.Draw(t, "if_absent"),
			}
		case 4:
			return pb.OpExpire, &pb.ExpireRequest{Key: key, Ttl: ttl, ExpiresAt: end, Persist: ttl == 0 && end == nil}
		}
		return pb.OpAdd, &pb.AddRequest{
			Key: key, Delta: optional.Draw(t, "delta"), Ttl: ttl, ExpiresAt: end, Min: optional.Draw(t, "min"), Max: optional.Draw(t, "max"),
		}
	})
}
