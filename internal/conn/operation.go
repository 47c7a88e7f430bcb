package conn

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/apierror"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// Op identifies an operation by the number of its data type and by a number that is unique within that type; see holdfast.v1.Op. Operations
// numbered 64 and above are queries, and the rest are commands.
type Op struct{ Type, Number uint32 }

const firstQuery = 64

func (o Op) query() bool { return o.Number >= firstQuery }

// RoutedRequest is a request with a routing key. Requests with the same key go to the same shard.
type RoutedRequest interface {
	proto.Message
	RoutingKey() string
}

// Message is the constraint for a pointer to R that is a protobuf message.
type Message[R any] interface {
	*R
	proto.Message
}

// Do executes an operation on the shard that owns the request's routing key, and decodes the response. Retries and
// errors are as for Conn.Execute.
//
//	change, err := conn.Do[pb.Change](ctx, c, conn.Op{Type: pb.TypeID, Number: pb.OpAdd}, &pb.AddRequest{Key: "visits"})
func Do[R any, P Message[R]](ctx context.Context, c *Conn, op Op, req RoutedRequest) (*R, error) {
	resp := new(R)
	if err := c.ExecuteInto(ctx, c.ShardOf(req.RoutingKey()), op, req, P(resp)); err != nil {
		return nil, err
	}
	return resp, nil
}

// ExecuteInto executes an operation on a given shard, exactly once, and decodes the response into resp.
func (c *Conn) ExecuteInto(ctx context.Context, shard uint32, op Op, req, resp proto.Message) error {
	result, err := c.Execute(ctx, shard, op, req)
	if err != nil {
		return err
	}
	return result.Decode(resp)
}

// Result is the response of a shard to one operation.
type Result struct {
	// Response is the encoded message. It shares memory with the frame that contained it.
	Response    []byte
	shardTimeMs int64 // Unix milliseconds
}

// Time returns the shard time at which the operation was executed.
func (r Result) Time() time.Time { return time.UnixMilli(r.shardTimeMs) }

// Decode unmarshals the response into resp, which then shares memory with r.Response.
func (r Result) Decode(resp proto.Message) error {
	if err := codec.Unmarshal(r.Response, resp); err != nil {
		return fmt.Errorf("%w: invalid response: %w", ErrInternal, err)
	}
	return nil
}

// Execute executes an operation on a given shard and returns the encoded response. It retries until ctx ends or
// Config.Timeout passes, and a command takes effect at most once however often it is retried.
//
// After ErrUnavailable the command was not executed. After ErrOutcomeUnknown it may have been, or may still be.
func (c *Conn) Execute(ctx context.Context, shard uint32, op Op, req proto.Message) (Result, error) {
	if c.cfg.Tracer != nil {
		return c.executeTraced(ctx, shard, op, req)
	}
	return c.execute(ctx, shard, op, req, "")
}

// execute calls executeOnce, and resubmits a query whose result did not fit into the response to its frame. This makes
// progress because every frame returns at least one result.
func (c *Conn) execute(ctx context.Context, shard uint32, op Op, req proto.Message, traceparent string) (Result, error) {
	for {
		result, err := c.executeOnce(ctx, shard, op, req, traceparent)

		rejected, ok := errors.AsType[*apierror.Error](err)
		frameFull := ok && op.query() && rejected.Reason == "FRAME_FULL"
		if !frameFull {
			return result, err
		}
	}
}

// executeOnce queues an operation with its shard's batcher and waits for the result.
func (c *Conn) executeOnce(ctx context.Context, shard uint32, op Op, req proto.Message, traceparent string) (Result, error) {
	if shard == noShard {
		return Result{}, errOffline
	}

	b, err := c.batcherFor(shard, op.query())
	if err != nil {
		return Result{}, err
	}

	o := c.operations.Get().(*operation)
	o.reset(op, traceparent)
	if deadline, ok := ctx.Deadline(); ok {
		o.startedAt = time.Now()
		o.deadline = deadline
	}

	// An oversized request fails here, because a node would reject its whole frame.
	if o.request, err = codec.Marshal(req); err != nil {
		return Result{}, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if len(o.request) > maxRequestBytes {
		return Result{}, fmt.Errorf("%w: the request has %d bytes, at most %d are allowed", ErrInvalid, len(o.request), maxRequestBytes)
	}

	if err := b.enqueue(o); err != nil {
		return Result{}, err
	}

	select {
	case <-o.done:
	case <-ctx.Done():
		// The batcher or a frame still refers to o, so it must not go back to the pool.
		noEffect := o.abandon(op.query())
		b.trace(ctx, o)
		if noEffect {
			return Result{}, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
		}
		return Result{}, fmt.Errorf("%w: %w", ErrOutcomeUnknown, ctx.Err())
	}

	b.trace(ctx, o)
	result := o.result
	shardTimeMs := o.shardTimeMs
	err = o.err
	c.operations.Put(o)

	if err != nil {
		return Result{}, err
	}
	if result.Code != 0 {
		return Result{}, resultError(result)
	}
	return Result{Response: result.Response, shardTimeMs: shardTimeMs}, nil
}

// operation is a pending SDK call: it waits in a batcher's queue and then travels in a frame. Operations are pooled.
type operation struct {
	// Set by the caller before it queues the operation.
	op          Op
	request     []byte
	traceparent string    // empty unless the call is sampled
	startedAt   time.Time // valid only if there is a deadline
	deadline    time.Time // the caller's deadline; zero if there is none

	// finish sets result and err and then sends on done, which has capacity 1.
	done   chan struct{}
	result *pb.OpResult
	err    error

	mu          sync.Mutex
	abandoned   bool          // the caller has stopped waiting
	sent        bool          // the operation is in a frame
	seq         uint64        // sequence number of that frame
	position    int           // position within that frame
	index       uint64        // log index reported in the response; zero until then
	shardTimeMs int64         // shard time reported in the response
	forwarded   *pb.Forwarded // set together with index; nil unless another shard executed the operation
}

// reset prepares an operation from the pool for a new call. The other fields need no reset, because they are always written before they
// are read.
func (o *operation) reset(op Op, traceparent string) {
	o.op = op
	o.traceparent = traceparent
	o.deadline = time.Time{}
	o.result = nil
	o.err = nil
	o.abandoned = false
	o.sent = false
	o.index = 0
}

// assign records the operation's place in a frame. It returns false if the caller has abandoned the operation, which then must
// not be sent. Because assign and abandon take the same lock, a caller that gives up always knows whether the operation was already put
// in a frame.
func (o *operation) assign(seq uint64, position int) bool {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.sent = !o.abandoned
	o.seq = seq
	o.position = position
	return o.sent
}

// abandon records that the caller has stopped waiting, and reports whether the operation is certain to have no effect.
func (o *operation) abandon(query bool) (noEffect bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.abandoned = true
	return !o.sent || query
}

// finish delivers the outcome to the caller. It must be called at most once per call, and o may be reused as soon as it returns.
func (o *operation) finish(result *pb.OpResult, err error) {
	o.result = result
	o.err = err
	o.done <- struct{}{}
}
