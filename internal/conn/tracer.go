package conn

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// Tracer has the methods of client.Tracer, which documents them.
type Tracer interface {
	Start(ctx context.Context, name string) (_ context.Context, end func(error))
	Traceparent(ctx context.Context) string
}

const traceparentBytes = 55

// Traceparent returns the traceparent of a context, or "" if it has none or the client has no Tracer.
func (c *Conn) Traceparent(ctx context.Context) string {
	if c.cfg.Tracer != nil {
		if p := c.cfg.Tracer.Traceparent(ctx); len(p) == traceparentBytes {
			return p
		}
	}
	return ""
}

// executeTraced executes an operation in a span, which is named after the request message.
func (c *Conn) executeTraced(ctx context.Context, shard uint32, op Op, req proto.Message) (Result, error) {
	ctx, end := c.cfg.Tracer.Start(ctx, strings.TrimSuffix(string(proto.MessageName(req)), "Request"))
	parent := c.Traceparent(ctx)
	if parent != "" && !strings.Contains("13579bdf", parent[traceparentBytes-1:]) { // an odd last digit means sampled
		parent = ""
	}

	result, err := c.execute(ctx, shard, op, req, parent)
	end(err)
	return result, err
}

// invokeTraced is an interceptor that makes a gRPC call in a span.
func (c *Conn) invokeTraced(ctx context.Context, method string, req, resp any, node *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	ctx, end := c.cfg.Tracer.Start(ctx, strings.TrimPrefix(method, "/"))
	if parent := c.Traceparent(ctx); parent != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", parent)
	}

	err := invoke(ctx, method, req, resp, node, opts...)
	end(err)
	return err
}
