package conn

import (
	"context"
	"time"
)

// Trace describes where an operation was executed. Its fields are those of client.Trace, which documents them.
type Trace struct {
	Shard   uint32
	Client  [16]byte
	Seq     uint64
	Op      int
	Query   bool
	Index   uint64
	Time    time.Time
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
