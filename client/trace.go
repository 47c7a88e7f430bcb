package client

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// Trace says where an operation was executed: in which shard, request frame and Raft log entry, and at which shard time. It is zero
// if the operation was not sent to a shard. For distributed tracing, see Tracer instead.
type Trace = conn.Trace

// WithTrace returns a context that makes an operation record its Trace in t before it returns. Use the context for only one
// operation.
func WithTrace(ctx context.Context, t *Trace) context.Context { return conn.WithTrace(ctx, t) }
