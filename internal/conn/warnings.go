package conn

import (
	"context"
	"log/slog"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/holdfastdb/holdfast/internal/protocol/warning"
)

// reportWarnings is a grpc.UnaryClientInterceptor that passes the warnings of a call to Config.OnWarning.
func (c *Conn) reportWarnings(ctx context.Context, method string, req, resp any, node *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	var trailer metadata.MD
	err := invoke(ctx, method, req, resp, node, append(slices.Clip(opts), grpc.Trailer(&trailer))...)

	for _, value := range trailer.Get(warning.Trailer) {
		if c.cfg.OnWarning != nil {
			c.cfg.OnWarning(ctx, warning.Decode(value))
		} else {
			slog.WarnContext(ctx, "holdfast: call succeeded with a warning", "method", method, "warning", warning.Decode(value))
		}
	}
	return err
}
