package conn

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// Op identifies an operation by the number of its data type and its own number; see holdfast.v1.Op. Operations with
// numbers from 64 are queries.
type Op struct{ Type, Number uint32 }

const firstQuery = 64

func (o Op) query() bool { return o.Number >= firstQuery }

// Routed is a request with a routing key. Requests with the same key go to the same shard.
type Routed interface {
	proto.Message
	RoutingKey() string
}

// Message is the constraint for a pointer to R that is a protobuf message.
type Message[R any] interface {
	*R
	proto.Message
}

// Do executes an operation on the shard of its request, exactly once. If the error is an ErrOutcomeUnknown, the
// operation may or may not have been executed.
//
//	link, err := conn.Do[links.Link](ctx, c, conn.Op{Type: 6, Number: 64}, &links.ResolveRequest{ShortCode: "x"})
func Do[R any, P Message[R]](ctx context.Context, c *Conn, op Op, q Routed) (*R, error) {
	r := new(R)
	if err := c.ExecuteInto(ctx, c.ShardOf(q.RoutingKey()), op, q, P(r)); err != nil {
		return nil, err
	}
	return r, nil
}

// ExecuteInto executes an operation on a given shard, exactly once, and decodes the response into r.
func (c *Conn) ExecuteInto(ctx context.Context, shard uint32, op Op, q, r proto.Message) error {
	a, err := c.Execute(ctx, shard, op, q)
	if err != nil {
		return err
	}
	return a.Decode(r)
}

// Result is the response of a shard to one operation.
type Result struct {
	// Response is the encoded message. It shares memory with the frame that contained it.
	Response    []byte
	shardTimeMs int64 // shard time in milliseconds
}

// Time returns the shard time of the answer.
func (a Result) Time() time.Time { return time.UnixMilli(a.shardTimeMs) }

// Decode decodes the response into r. Afterwards r shares memory with a.Response.
func (a Result) Decode(r proto.Message) error {
	if err := codec.Unmarshal(a.Response, r); err != nil {
		return fmt.Errorf("holdfast: invalid response: %w", err)
	}
	return nil
}
