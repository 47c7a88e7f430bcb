package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/internal/load"
)

// benchProject is the project that contains the benchmark's flag. All runs share it, because a project's flag set persists after its
// last flag is deleted, so a project per run would leave garbage behind.
const benchProject = "holdfast-bench"

// benchFlagEval evaluates a flag with a rule and a percentage split. Each workload key (see --keys) selects a user.
func benchFlagEval(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	f := cl.Flags().Set(benchProject, nil)
	key := userNames(1)[0]

	cfg := flags.Boolean(false)
	cfg.Targeting = []byte(`{"if": [{"ends_with": [{"var": "email"}, "@staff.example"]}, "on", {"fractional": [["on", 25], ["off", 75]]}]}`)
	item, err := f.Put(ctx, key, cfg, nil)
	if err != nil {
		return nil, nil, fmt.Errorf("create the benchmark's flag: %w", err)
	}

	cleanup := func(ctx context.Context) error { return f.Delete(ctx, key, nil) }

	waitCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	if err := f.WaitFor(waitCtx, item.Revision); err != nil {
		return nil, nil, errors.Join(err, cleanup(context.WithoutCancel(ctx)))
	}

	users := make([]flags.Context, r.keys)
	for i, name := range keyNames(r.keys) {
		users[i] = flags.Context{"targetingKey": name, "email": name + "@example.com"}
	}

	return func(ctx context.Context, _, user int) error {
		if d := f.BoolDetails(ctx, key, false, users[user]); d.Variant == "" {
			return fmt.Errorf("the flag served no variant: %s %s", d.Reason, d.ErrorDetails)
		}
		return nil
	}, cleanup, nil
}
