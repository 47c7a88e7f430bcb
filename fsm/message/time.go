package message

import (
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/fsm"
)

// Timestamp converts a shard time to a Timestamp, or 0 to nil.
func Timestamp(t fsm.Time) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return &timestamppb.Timestamp{Seconds: int64(t / 1000), Nanos: int32(t%1000) * 1_000_000}
}

// Millis converts a positive number of seconds, which the node has checked, to the nearest millisecond but at least one.
func Millis(seconds float64) fsm.Millis {
	// The conversion rounds the product. Without it, some processors would fuse the two operations and round differently.
	return max(1, fsm.Millis(float64(seconds*1000)+0.5))
}

// Moved applies method, a method of fsm.Rewind, to a stored Timestamp and returns the result. t may be nil.
func Moved(method func(fsm.Time) fsm.Time, t *timestamppb.Timestamp) *timestamppb.Timestamp {
	old := fsm.Time(t.GetSeconds()*1000 + int64(t.GetNanos())/1e6)
	if moved := method(old); moved != old {
		return Timestamp(moved)
	}
	return t
}
