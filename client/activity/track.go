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

// Action is a user event to be recorded with Track.
type Action struct {
	User, Event string
	// Properties must be nil or encode as a JSON object.
	Properties any
	// At is the time of the event. The default is now.
	At time.Time
}

// trackBatchSize is the number of actions per request. It is small enough that a batch of maximum-size events stays within the size
// limit of Import.
const trackBatchSize = 90

// Track stores events and returns once they are durable. Its retries are idempotent. If an event is rejected, the others are still
// stored, and the error matches client.ErrInvalid.
func (a *Activity) Track(ctx context.Context, actions ...Action) (rejectErr error) {
	for batch := range slices.Chunk(actions, trackBatchSize) {
		lines := make([]string, len(batch))
		for i, action := range batch {
			line, err := json.Marshal(map[string]any{
				"type": "track", "messageId": rand.Text(), "userId": action.User, "event": action.Event,
				"properties": action.Properties, "timestamp": cmp.Or(action.At, time.Now()).Format(time.RFC3339Nano),
			})
			if err != nil {
				rejectErr = cmp.Or(rejectErr, fmt.Errorf("%w: the properties of the event %q: %w", conn.ErrInvalid, action.Event, err))
			}
			lines[i] = string(line)
		}

		imported, err := a.Import(ctx, FormatSegment, lines, 0)
		if err != nil {
			return err
		}
		if len(imported.Rejected) > 0 {
			rejectErr = cmp.Or(rejectErr, fmt.Errorf("%w: an event was rejected: %s", conn.ErrInvalid, imported.Rejected[0].Reason))
		}
	}

	return rejectErr
}
