// Package slots releases concurrency slots for the HTTP and gRPC middlewares.
package slots

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// releaseTimeout bounds how long a response waits for a release during an outage.
const releaseTimeout = 2 * time.Second

// Release frees the concurrency slots that a decision acquired, even if ctx is canceled. If the release fails, the slots
// stay in use until the policy's window ends.
func Release(ctx context.Context, l *limits.Service, req limits.Request, d *limits.Decision, log *slog.Logger) {
	if d.ReleaseToken == "" {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()

	if err := l.Release(ctx, req, d.ReleaseToken); err != nil && !errors.Is(err, conn.ErrNotFound) { // not found: the slots have expired
		log.Warn("cannot free the slot of a concurrency limit", "error", err)
	}
}
