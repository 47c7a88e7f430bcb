package suggest

import (
	"context"
	"fmt"
	"time"
	"unicode/utf8"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// EventType is what has happened to a phrase.
type EventType string

// The types of events.
const (
	Searched  EventType = "searched"
	Shown     EventType = "shown"
	Clicked   EventType = "clicked" // also counts as a search
	Converted EventType = "converted"
)

// Event records that a phrase was searched for, shown, clicked or led to a conversion.
type Event struct {
	Type EventType
	// Text is the phrase.
	Text string
	// UserID is optional. All events without a user count as coming from a single user, and are not added to any history.
	UserID string
	// Position is the place in the list of suggestions, starting at 1, or 0 if it is unknown.
	Position int
}

// Report records up to 10,000 events. Invalid events are skipped with a warning (see client.Config.OnWarning), but a call with
// only invalid events fails with a client.ErrInvalid.
func (x *Index) Report(ctx context.Context, events ...Event) error {
	_, err := x.api.Report(ctx, reportRequest(x.name, events))
	return err
}

// reportRequest marks the events that protobuf cannot encode as unreadable. Events come from visitors, so one of them must not fail
// the whole request.
func reportRequest(index string, events []Event) *suggestpb.SuggestEvents {
	req := &suggestpb.SuggestEvents{Index: index, Unreadable: make(map[uint32]string)}
	for i, e := range events {
		switch {
		case !utf8.ValidString(e.Text) || !utf8.ValidString(e.UserID):
			req.Unreadable[uint32(i)] = "text and user must be UTF-8"
			e = Event{}
		case !fitsUint32(e.Position):
			req.Unreadable[uint32(i)] = "position is out of range"
			e = Event{}
		}
		req.Events = append(req.Events, &suggestpb.SuggestEvent{Type: string(e.Type), Text: e.Text, User: e.UserID, Position: uint32(e.Position)})
	}
	return req
}

// GetStatsOptions are the options of [Index.GetStats].
type GetStatsOptions struct {
	// Period is the time to cover, in whole days in UTC and including today. The default is 30 days, the maximum 90.
	Period time.Duration
}

// GetStats returns the event counts, the top phrases and the experiment results of the index, as a [suggestpb.SuggestStats].
func (x *Index) GetStats(ctx context.Context, opts *GetStatsOptions) (*suggestpb.SuggestStats, error) {
	days, err := conn.Whole("Period", orZero(opts).Period, 24*time.Hour)
	if err != nil {
		return nil, err
	}
	return x.api.GetStats(ctx, &suggestpb.SuggestStatsRequest{Index: x.name, Days: days})
}

// GetPhraseStats returns the all-time event counts of one phrase, as a [suggestpb.SuggestStats].
func (x *Index) GetPhraseStats(ctx context.Context, text string) (*suggestpb.SuggestStats, error) {
	if text == "" { // the cluster would return the counts of the whole index
		return nil, fmt.Errorf("%w: the text is empty", conn.ErrInvalid)
	}
	return x.api.GetStats(ctx, &suggestpb.SuggestStatsRequest{Index: x.name, Text: text})
}
