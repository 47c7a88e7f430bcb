package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/load"
)

// createCounters creates n counters, so that the measurement does not include their creation.
func createCounters(ctx context.Context, cl *client.Client, n int) (names []string, cleanup func(context.Context) error, _ error) {
	names = userNames(n)
	cleanup = func(ctx context.Context) error {
		return forEachConcurrently(ctx, n, func(ctx context.Context, i int) error {
			if err := cl.Counters().Delete(ctx, names[i]); err != nil && !errors.Is(err, client.ErrNotFound) {
				return fmt.Errorf("delete the benchmark's counters: %w", err)
			}
			return nil
		})
	}

	err := forEachConcurrently(ctx, n, func(ctx context.Context, i int) error {
		_, err := cl.Counters().Add(ctx, names[i], 1, nil)
		return err
	})
	if err != nil {
		_ = cleanup(context.WithoutCancel(ctx)) // the first error is more useful
		return nil, nil, fmt.Errorf("create the benchmark's counters: %w", err)
	}
	return names, cleanup, nil
}

func benchCounterAdd(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	names, cleanup, err := createCounters(ctx, cl, r.keys)
	return func(ctx context.Context, caller, key int) error {
		_, err := r.clientOf(caller).Counters().Add(ctx, names[key], 1, nil)
		return err
	}, cleanup, err
}

func benchCounterGet(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	names, cleanup, err := createCounters(ctx, cl, r.keys)
	return func(ctx context.Context, caller, key int) error {
		_, err := r.clientOf(caller).Counters().Get(ctx, names[key])
		return err
	}, cleanup, err
}

// benchRESTAdd increments counters over REST. Each caller keeps one connection to a random node.
func benchRESTAdd(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	const body = `{"delta":1}`

	requests := make([]*conn.Transfer, r.clients)
	for caller := range requests {
		requests[caller] = conn.Of(r.clientOf(caller).Conn()).NewTransfer()
	}

	names, cleanup, err := createCounters(ctx, cl, r.keys)
	return func(ctx context.Context, caller, key int) error {
		path := "/api/v1/counters/" + names[key] + "/add"
		resp, err := requests[caller].Send(ctx, http.MethodPost, path, nil, strings.NewReader(body), int64(len(body)))
		if err != nil {
			return err
		}
		defer resp.Body.Close()

		_, err = io.Copy(io.Discard, resp.Body)
		return err
	}, cleanup, err
}
