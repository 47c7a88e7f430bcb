package holdfasttest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

const (
	pollInterval = 10 * time.Millisecond
	// sharedWait is how long an assertion waits for a task on a shared cluster.
	sharedWait = 5 * time.Second
	// maxListed limits the items in a failure message.
	maxListed = 20
)

// contextOf returns the context for an assertion. It is never canceled, because that of t ends before the functions of t.Cleanup run.
func contextOf(t testing.TB) context.Context { return context.WithoutCancel(t.Context()) }

// dialSettled returns a client for one assertion, which the caller must close. A new client finds the nodes even if all have restarted.
// Unless the cluster is shared, it has done the work that is due.
func (c *Cluster) dialSettled(t testing.TB) *client.Client {
	t.Helper()
	if c.clock != nil {
		ctx, cancel := context.WithTimeout(contextOf(t), timeout)
		defer cancel()

		if err := c.settle(ctx); err != nil {
			t.Fatalf("holdfasttest: %v", err)
		}
	}
	return c.dial(t)
}

// retryIfShared calls found once. A shared cluster does not track its background work, so there it repeats the call until found returns
// true or sharedWait has passed.
func (c *Cluster) retryIfShared(t testing.TB, found func() bool) {
	t.Helper()
	deadline := time.Now().Add(sharedWait)
	for !found() && c.clock == nil && time.Now().Before(deadline) {
		time.Sleep(pollInterval)
	}
}

// filter returns the items that match.
func filter[T any](items []T, matches func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool { return !matches(item) })
}

// lines formats items as the end of a failure message, after a colon.
func lines[T any](items []T, describe func(T) string) string {
	if len(items) == 0 {
		return " nothing"
	}

	var text strings.Builder
	for _, item := range items[:min(len(items), maxListed)] {
		text.WriteString("\n  " + describe(item))
	}
	if len(items) > maxListed {
		fmt.Fprintf(&text, "\n  and %d more", len(items)-maxListed)
	}
	return text.String()
}
