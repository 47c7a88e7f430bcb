package client

import (
	"context"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// Trace says where an operation was executed: in which shard, frame and log entry, and at which shard time. It is zero
// if the operation was not sent to a shard. For distributed tracing, see Tracer instead.
type Trace = conn.Trace

// WithTrace returns a context for one operation. Before the operation returns, it fills in t.
func WithTrace(ctx context.Context, t *Trace) context.Context { return conn.WithTrace(ctx, t) }
