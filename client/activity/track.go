package activity

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// Action is something that a user has done.
type Action struct {
	User, Event string
	// Properties must encode as an object in JSON, or be nil.
	Properties any
	// At is the time of the event. The default is now.
	At time.Time
}

// trackBatch is the number of actions in one call. That many events of the largest size fit into an import.
const trackBatch = 90

// Track stores events and returns when they are durable. Its retries count no event twice. If an event is refused, the others
// are still stored, and the error is a client.ErrInvalid.
func (a *Activity) Track(ctx context.Context, actions ...Action) (refused error) {
	for batch := range slices.Chunk(actions, trackBatch) {
		lines := make([]string, len(batch))
		for i, action := range batch {
			line, err := json.Marshal(map[string]any{
				"type": "track", "messageId": rand.Text(), "userId": action.User, "event": action.Event,
				"properties": action.Properties, "timestamp": cmp.Or(action.At, time.Now()).Format(time.RFC3339Nano),
			})
			if err != nil {
				refused = cmp.Or(refused, fmt.Errorf("%w: the properties of the event %q: %w", conn.ErrInvalid, action.Event, err))
			}
			lines[i] = string(line)
		}

		imported, err := a.Import(ctx, FormatSegment, lines, 0)
		if err != nil {
			return err
		}
		if len(imported.Rejected) > 0 {
			refused = cmp.Or(refused, fmt.Errorf("%w: an event was rejected: %s", conn.ErrInvalid, imported.Rejected[0].Reason))
		}
	}

	return refused
}
