package client

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// Trace says where an operation was executed: in which shard, request frame and Raft log entry, and at which shard time. It is zero
// if the operation was not sent to a shard. For distributed tracing, see Tracer instead.
type Trace struct {
	// Shard is the shard to which the operation was sent.
	Shard uint32
	// Client and Seq identify the frame, and Op the position of the operation in it. They are set even if the outcome
	// is unknown: with them, you can find out from the shard's log whether the operation was executed. Queries have no
	// Seq.
	Client [16]byte
	Seq    uint64
	Op     int
	Query  bool
	// Index is the log entry that executed the operation, and Time the shard time of that entry. They are zero if no
	// response arrived.
	Index uint64
	Time  time.Time
	// MovedTo is the shard that executed the operation if it was forwarded after a split, and otherwise 0. Index and Time
	// then belong to that shard, and MovedOp is the position of the operation in the forwarded frame.
	MovedTo uint32
	MovedOp int
}

// WithTrace returns a context that makes an operation record its Trace in t before it returns. Use the context for only one
// operation.
func WithTrace(ctx context.Context, t *Trace) context.Context {
	return conn.WithTrace(ctx, (*conn.Trace)(t))
}
