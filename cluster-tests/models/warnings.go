package models

import (
	"context"
	"sync/atomic"
)

type warnedKey struct{}

// WatchWarnings returns a context, and a flag that OnWarning sets when a call with that context gets a warning. The flag is atomic
// because the hedged copies of a call run concurrently.
func WatchWarnings(ctx context.Context) (context.Context, *atomic.Bool) {
	warned := new(atomic.Bool)
	return context.WithValue(ctx, warnedKey{}, warned), warned
}

// OnWarning is the client.Config.OnWarning for the clients of workloads. It logs nothing, because the workloads provoke warnings on
// purpose, and those would bury a test's failures.
func OnWarning(ctx context.Context, _ string) {
	if warned, ok := ctx.Value(warnedKey{}).(*atomic.Bool); ok {
		warned.Store(true)
	}
}
