package conn

import (
	"context"
	"time"
)

// Trace describes where an operation was executed. It is zero if the operation was not sent to a shard, for example
// because limits.Async served it locally from leased tokens.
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

type traceKey struct{}

// WithTrace returns a context for a single operation. The operation fills in t before it returns.
func WithTrace(ctx context.Context, t *Trace) context.Context {
	*t = Trace{}
	return context.WithValue(ctx, traceKey{}, t)
}

// trace fills in the context's Trace, if there is one.
func (b *batcher) trace(ctx context.Context, o *operation) {
	t, ok := ctx.Value(traceKey{}).(*Trace)
	if !ok {
		return
	}

	o.mu.Lock()
	defer o.mu.Unlock()

	if !o.sent {
		return
	}

	*t = Trace{Shard: b.shard, Client: b.conn.id, Op: o.position, Query: b.query}
	if !b.query {
		t.Seq = o.seq
	}

	if o.index != 0 {
		t.Index = o.index
		t.Time = time.UnixMilli(o.shardTimeMs)
		t.MovedTo = o.forwarded.GetShard()
		t.MovedOp = int(o.forwarded.GetPosition())
	}
}
