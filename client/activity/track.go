package activity

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"time"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Action is a user event to be recorded with [Project.Track].
type Action struct {
	// UserID is the id of the user.
	UserID string
	// Event is the name of the event, such as "Signed Up".
	Event string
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
func (p *Project) Track(ctx context.Context, actions ...Action) (rejectErr error) {
	for batch := range slices.Chunk(actions, trackBatchSize) {
		lines := make([]string, len(batch))
		for i, action := range batch {
			line, err := json.Marshal(map[string]any{
				"type": "track", "messageId": rand.Text(), "userId": action.UserID, "event": action.Event,
				"properties": action.Properties, "timestamp": cmp.Or(action.At, p.c.SkipClock().Now()).Format(time.RFC3339Nano),
			})
			if err != nil {
				rejectErr = cmp.Or(rejectErr, fmt.Errorf("%w: the properties of the event %q: %w", conn.ErrInvalid, action.Event, err))
			}
			lines[i] = string(line)
		}

		imported, err := p.Import(ctx, FormatSegment, lines, nil)
		if err != nil {
			return err
		}
		if len(imported.Rejected) > 0 {
			rejectErr = cmp.Or(rejectErr, fmt.Errorf("%w: an event was rejected: %s", conn.ErrInvalid, imported.Rejected[0].Reason))
		}
	}

	return rejectErr
}

// Format is the format of the lines of an import.
type Format string

// The formats of an import.
const (
	FormatSegment   Format = activitypb.FormatSegment   // one event in Segment's JSON per line
	FormatAccessLog Format = activitypb.FormatAccessLog // the Combined Log Format of web servers; each line is a page view
)

// ImportOptions are the options of [Project.Import].
type ImportOptions struct {
	// LinesBefore is the number of lines that precede these in their file. It is part of the message ids that the import generates.
	LinesBefore uint64
}

// ImportResult is the outcome of [Project.Import].
type ImportResult struct {
	// Stored is the number of stored events, including duplicates of events that the project already had.
	Stored   int
	Rejected []RejectedLine
}

// RejectedLine describes an invalid line that was skipped.
type RejectedLine struct {
	// Index is the position in the lines of the call, from 0.
	Index  int
	Reason string
}

// Import stores up to 10,000 lines of a file, with a total size of at most 3 MiB. Invalid lines are skipped and listed in the result.
// Import is idempotent for events that have a timestamp. Events without one are stamped with the time of the call.
func (p *Project) Import(ctx context.Context, format Format, lines []string, opts *ImportOptions) (*ImportResult, error) {
	resp, err := p.api.Import(ctx, &activitypb.ActivityImportRequest{
		Project:     p.name,
		Format:      string(format),
		Lines:       lines,
		LinesBefore: valueOf(opts).LinesBefore,
		Time:        conn.Timestamp(p.c.SkipClock().Now()),
	})
	if err != nil {
		return nil, err
	}

	result := &ImportResult{Stored: int(resp.Stored)}
	for _, line := range resp.Rejected {
		result.Rejected = append(result.Rejected, RejectedLine{Index: int(line.Index), Reason: line.Reason})
	}
	return result, nil
}

// ListRejected yields an [activitypb.ActivityRejection] for each of the last 1,000 rejected events, newest first.
func (p *Project) ListRejected(ctx context.Context) iter.Seq2[*activitypb.ActivityRejection, error] {
	return conn.Unpaginated(func() ([]*activitypb.ActivityRejection, error) {
		resp, err := p.api.ListRejected(ctx, &activitypb.ActivityRequest{Project: p.name})
		return resp.GetEvents(), err
	})
}
