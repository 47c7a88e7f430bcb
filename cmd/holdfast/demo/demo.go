// Package demo fills a cluster with the data of an example shop, and keeps a light load on it. It uses only the Go SDK.
package demo

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// visitInterval is the pause between two simulated customer visits.
const visitInterval = 250 * time.Millisecond

// filledKey is the key of the counter that records how many of its seeding stages Fill has completed.
const filledKey = "demo/filled"

// Shop is the example shop.
type Shop struct {
	Client *client.Client
	// Addr is the gRPC address of the node.
	Addr string
	// URL is the base URL of the node's HTTP server, which serves the short links.
	URL string
	Log *slog.Logger
}

// Fill seeds all data types with settings and historical data, in stages. If ctx is canceled, it finishes the current stage and
// returns nil. A later call resumes with the next stage.
func (s *Shop) Fill(ctx context.Context) error {
	callCtx := context.WithoutCancel(ctx)
	filled, err := s.Client.Counters().Get(callCtx, filledKey)
	if err != nil {
		return err
	}

	for i, part := range []struct {
		name string
		fill func(context.Context) error
	}{
		{"rate limits", s.fillLimits}, {"sessions", s.fillSessions}, {"links", s.fillLinks}, {"flags", s.fillFlags},
		{"queues", s.fillQueues}, {"counters", s.fillCounters}, {"notifications", s.fillNotifications}, {"files", s.fillFiles},
		{"activity", s.fillActivity}, {"metrics", s.fillMetrics}, {"autocomplete", s.fillSuggestions}, {"access", s.fillAccess},
		{"approvals", s.fillApprovals}, {"the cluster's events", s.splitShard}, {"key-value entries", s.fillCarts},
	} {
		if int64(i) < filled.Value || ctx.Err() != nil {
			continue
		}
		if err := part.fill(callCtx); err != nil {
			return fmt.Errorf("fill %s for the demo: %w", part.name, err)
		}
		if _, err := s.Client.Counters().Add(callCtx, filledKey, 1, nil); err != nil {
			return err
		}
	}

	return nil
}

// Run simulates customer visits and processes the shop's tasks until ctx is canceled.
func (s *Shop) Run(ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { s.logFailure(ctx, s.runWorker(ctx)) })
	for n := 0; sleep.For(ctx, visitInterval) == nil; n++ {
		s.logFailure(ctx, s.visit(ctx, n))
	}
}

// logFailure logs a failed call. Failures do not stop the simulation, because users of the demo may delete or pause its resources.
func (s *Shop) logFailure(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		s.Log.Info("a demo call failed", "error", err)
	}
}

// errorOf drops the result of a call.
func errorOf[T any](_ T, err error) error { return err }

// ignoreConflict drops the result of a create call, and ignores the conflict that occurs if an earlier Fill made the same call.
func ignoreConflict[T any](_ T, err error) error {
	if errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}
