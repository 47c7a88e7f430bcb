package bench

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/load"
)

// userNames returns names that no other run uses, so that the cleanup deletes only the data of this run.
func userNames(n int) []string {
	run := "bench-" + strconv.FormatInt(time.Now().UnixNano(), 36) + "-"
	return numbered(run, n)
}

// setupConcurrency is the number of concurrent calls that create sessions or links before the measurement and delete them after it.
const setupConcurrency = 256

// forEachConcurrently calls do concurrently for every i from 0 to n-1. It stops at the first error and returns it.
func forEachConcurrently(ctx context.Context, n int, do func(ctx context.Context, i int) error) error {
	g, callCtx := errgroup.WithContext(ctx)
	g.SetLimit(setupConcurrency)
	for i := 0; i < n && callCtx.Err() == nil; i++ {
		g.Go(func() error { return do(callCtx, i) })
	}
	return cmp.Or(g.Wait(), context.Cause(ctx))
}

// benchLogin returns the options of the logins that the session workloads use.
func benchLogin(user string) *sessions.CreateOptions {
	return &sessions.CreateOptions{
		IP: "192.0.2.1", OnLimit: sessions.EvictOldest,
		Device: map[string]any{"fingerprint": "d-" + user, "name": "Firefox on Linux"},
	}
}

// sessionCleanup returns a function that deletes the sessions of all users for which hasSession returns true.
func sessionCleanup(api *sessions.Service, users []string, hasSession func(i int) bool) func(context.Context) error {
	return func(ctx context.Context) error {
		return forEachConcurrently(ctx, len(users), func(ctx context.Context, i int) error {
			if !hasSession(i) {
				return nil
			}
			if _, err := api.EraseUser(ctx, users[i]); err != nil {
				return fmt.Errorf("delete the benchmark's sessions: %w", err)
			}
			return nil
		})
	}
}

// benchValidate creates one session for each user and then measures their validation.
func benchValidate(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	users := userNames(r.keys)
	tokens := make([]string, r.keys)
	api := cl.Sessions()
	cleanup := sessionCleanup(api, users, func(i int) bool { return tokens[i] != "" })

	err := forEachConcurrently(ctx, r.keys, func(ctx context.Context, i int) error {
		t, err := api.Create(ctx, users[i], benchLogin(users[i]))
		tokens[i] = t.Token
		return err
	})
	if err != nil {
		_ = cleanup(context.WithoutCancel(ctx)) // the first error is more useful
		return nil, nil, fmt.Errorf("create the benchmark's sessions: %w", err)
	}

	opts := &sessions.ValidateOptions{MaxStale: r.cached}
	return func(ctx context.Context, caller, key int) error {
		v, err := r.clientOf(caller).Sessions().Validate(ctx, tokens[key], opts)
		if err == nil && !v.Valid {
			return fmt.Errorf("session not valid: %s", v.Reason)
		}
		return err
	}, cleanup, nil
}

// benchCreate creates sessions. Each workload key (see --keys) selects a user.
func benchCreate(_ context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	users := userNames(r.keys)
	attempted := make([]atomic.Bool, r.keys)
	return func(ctx context.Context, caller, key int) error {
		attempted[key].Store(true)
		_, err := r.clientOf(caller).Sessions().Create(ctx, users[key], benchLogin(users[key]))
		return err
	}, sessionCleanup(cl.Sessions(), users, func(i int) bool { return attempted[i].Load() }), nil
}
