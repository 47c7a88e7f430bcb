package serve

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// The number and the length of warnings are limited because they are sent in response headers, which proxies limit to a few KiB.
const maxWarnings, maxWarningBytes = 5, 400

type warningsKey struct{}

type warnings struct {
	mu   sync.Mutex
	list []string // guarded by mu
}

// WithWarnings returns a context in which Warnf collects the warnings of one request.
func WithWarnings(ctx context.Context) context.Context {
	return context.WithValue(ctx, warningsKey{}, new(warnings))
}

// Warnf adds a warning to the response, to tell the client that a write may not do what it expects and how to fix that.
// Warnings are only delivered if the request succeeds. For operations in frames, Warnf does nothing.
func Warnf(ctx context.Context, format string, args ...any) {
	w, ok := ctx.Value(warningsKey{}).(*warnings)
	if !ok {
		return
	}

	text := fmt.Sprintf(format, args...)
	if len(text) > maxWarningBytes {
		text = strings.ToValidUTF8(text[:maxWarningBytes], "") + "..."
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	switch {
	case slices.Contains(w.list, text):
	case len(w.list) < maxWarnings:
		w.list = append(w.list, text)
	case len(w.list) == maxWarnings:
		w.list = append(w.list, "there are more warnings")
	}
}

// Warnings returns what Warnf has collected in a context.
func Warnings(ctx context.Context) []string {
	w, ok := ctx.Value(warningsKey{}).(*warnings)
	if !ok {
		return nil
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.list)
}

// WarnIfResumed warns if a put has undone Effect.Pause.
func WarnIfResumed(ctx context.Context, wasPaused, isPaused bool) {
	if wasPaused && !isPaused {
		Warnf(ctx, "deliveries were paused because of the key that configured them, and are now resumed: check that you trust the URL")
	}
}
