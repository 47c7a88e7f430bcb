package activity

import (
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"time"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// EventType is the call of Segment's tracking API that has recorded an event.
type EventType string

// The types of events.
const (
	TypeTrack    EventType = "track"
	TypePage     EventType = "page"
	TypeScreen   EventType = "screen"
	TypeIdentify EventType = "identify"
	TypeGroup    EventType = "group"
	TypeAlias    EventType = "alias"
)

// Event is a stored event.
type Event struct {
	// MessageID is chosen by the sender, and is the same in duplicates.
	MessageID string
	Type      EventType
	// Name is the name of a TypeTrack event, and the type of any other.
	Name string
	// Properties is a JSON object.
	Properties json.RawMessage

	UserID      string
	AnonymousID string
	// Session is the number of the session in the requested range, from 1. Only [Project.GetPerson] sets it.
	Session int

	// Time is when the event happened: DeviceTime, corrected for the clock skew of the device.
	Time       time.Time
	DeviceTime time.Time
	ReceivedAt time.Time

	// Path is the URL path of a page, or the name of a screen.
	Path string
	// Country is derived from the IP address, which is not stored.
	Country string
	// Device, Browser and Bot are derived from the user agent.
	Device, Browser string
	Bot             bool
}

func eventsOf(messages []*activitypb.ActivityEvent) []Event {
	events := make([]Event, len(messages))
	for i, m := range messages {
		events[i] = Event{
			MessageID:   m.MessageId,
			Type:        EventType(m.Type),
			Name:        m.Event,
			Properties:  json.RawMessage(cmp.Or(m.Properties, "{}")),
			UserID:      m.UserId,
			AnonymousID: m.AnonymousId,
			Session:     int(m.Session),
			Time:        conn.TimeOf(m.Time),
			DeviceTime:  conn.TimeOf(m.DeviceTime),
			ReceivedAt:  conn.TimeOf(m.Received),
			Path:        m.Path,
			Country:     m.Country,
			Device:      m.Device,
			Browser:     m.Browser,
			Bot:         m.Bot,
		}
	}
	return events
}

// Now is the cursor that makes [Project.Stream] start after the newest event.
const Now = activitypb.CursorNow

// StreamOptions are the options of [Project.Stream].
type StreamOptions struct {
	// Cursor is [Now], or that of an earlier [Batch]. By default, the stream starts at the oldest available event.
	Cursor string
}

// Batch holds the next events of a stream.
type Batch struct {
	Events []Event
	// Cursor resumes the stream after these events. It is valid for at least ten minutes.
	Cursor string
}

// Stream yields events in arrival order, at least once, until ctx is done or an error occurs. Batches may be empty, so that a consumer
// can store a fresh cursor. If the cursor has expired, the error is client.ErrGone.
func (p *Project) Stream(ctx context.Context, opts *StreamOptions) iter.Seq2[*Batch, error] {
	const longPollTimeout = 20 * time.Second
	cursor := valueOf(opts).Cursor

	return func(yield func(*Batch, error) bool) {
		// The first call does not long-poll, so that it promptly resolves Now to a fixed cursor. A retry with Now would skip the
		// events that arrived in the meantime.
		req := &activitypb.ActivityStreamRequest{Project: p.name, Cursor: cursor}
		for {
			resp, err := p.api.Stream(ctx, req, conn.MayTake(longPollTimeout))
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(&Batch{Events: eventsOf(resp.Events), Cursor: resp.Cursor}, nil) {
				return
			}

			req.Cursor = resp.Cursor
			req.WaitSeconds = longPollTimeout.Seconds()
		}
	}
}
