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

// visitInterval is the pause between two visits of the load.
const visitInterval = 250 * time.Millisecond

// filledKey is the counter of the parts that are filled.
const filledKey = "demo/filled"

// Shop is the example shop.
type Shop struct {
	Client *client.Client
	// Addr is the gRPC address of the node.
	Addr string
	// URL is the base of the node's HTTP address, where visitors follow short links.
	URL string
	Log *slog.Logger
}

// Fill seeds all data types with settings and historical data, one part at a time. If ctx is canceled, it finishes the current
// part and returns nil. A later call resumes with the next part.
func (s *Shop) Fill(ctx context.Context) error {
	calls := context.WithoutCancel(ctx)
	filled, err := s.Client.Counters().Get(calls, filledKey)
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
		{"approvals", s.fillApprovals}, {"the cluster's events", s.splitShard},
	} {
		if int64(i) < filled.Value || ctx.Err() != nil {
			continue
		}
		if err := part.fill(calls); err != nil {
			return fmt.Errorf("fill %s for the demo: %w", part.name, err)
		}
		if _, err := s.Client.Counters().Add(calls, filledKey, 1); err != nil {
			return err
		}
	}

	return nil
}

// Run simulates customer visits and processes the shop's tasks until ctx is canceled.
func (s *Shop) Run(ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { s.report(ctx, s.work(ctx)) })
	for n := 0; sleep.For(ctx, visitInterval) == nil; n++ {
		s.report(ctx, s.visit(ctx, n))
	}
}

// report logs a failure. The load goes on, because users of the demo may delete or pause what it uses.
func (s *Shop) report(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		s.Log.Info("a demo call failed", "error", err)
	}
}

// errorOf drops the result of a call.
func errorOf[T any](_ T, err error) error { return err }

// unlessExists is like errorOf, for a call that an earlier Fill may have made.
func unlessExists[T any](_ T, err error) error {
	if errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}
