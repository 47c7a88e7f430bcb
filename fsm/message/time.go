package message

import (
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/fsm"
)

// Timestamp converts a shard time to a protobuf Timestamp. It returns nil if t is 0.
func Timestamp(t fsm.Time) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return &timestamppb.Timestamp{Seconds: int64(t / 1000), Nanos: int32(t%1000) * 1_000_000}
}

// Millis rounds a duration in seconds to the nearest millisecond, with a minimum of 1. The caller must have validated that
// seconds is positive.
func Millis(seconds float64) fsm.Millis {
	// The explicit float64 conversion prevents a fused multiply-add, which would round differently on some processors.
	return max(1, fsm.Millis(float64(seconds*1000)+0.5))
}

// RewindTimestamp adjusts a stored Timestamp after a rewind of shard time. method is a method of fsm.Rewind, such as Deadline. t may
// be nil.
func RewindTimestamp(method func(fsm.Time) fsm.Time, t *timestamppb.Timestamp) *timestamppb.Timestamp {
	old := fsm.Time(t.GetSeconds()*1000 + int64(t.GetNanos())/1e6)
	if moved := method(old); moved != old {
		return Timestamp(moved)
	}
	return t
}
