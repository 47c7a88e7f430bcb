package activity

import (
	"context"
	"time"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// IDKind says what the id of a person is. If it is empty, the id stands for both the user and the anonymous visitor with that id. An
// anonymous id never stands for the user that it is linked to, because anyone with the write key can create such a link.
type IDKind string

// The kinds of a person's id.
const (
	UserID      IDKind = activitypb.UserID      // selects the events of that user and of the user's linked devices
	AnonymousID IDKind = activitypb.AnonymousID // selects the events that have that anonymous id and no user id
)

// Person holds the events of a user or an anonymous visitor.
type Person struct {
	ID string
	// AnonymousIDs are the first 1,000 anonymous ids that belong to the user.
	AnonymousIDs []string
	// LinkedUserID is the user to whom ID is linked as an anonymous id. It is empty if ID is that of a user.
	LinkedUserID string
	// Events are ordered by time, oldest first.
	Events []Event
}

// GetPersonOptions are the options of [Project.GetPerson].
type GetPersonOptions struct {
	// IDKind says what the id is. Use UserID to show people their own data.
	IDKind IDKind
	// From is inclusive and To is exclusive. A zero time leaves that side unbounded.
	From, To time.Time
}

// GetPerson returns a person with all their events. An unknown id is not an error, but a person without events.
func (p *Project) GetPerson(ctx context.Context, id string, opts *GetPersonOptions) (*Person, error) {
	o := valueOf(opts)
	req := &activitypb.ActivityPersonRequest{
		Project: p.name,
		Id:      id,
		Kind:    string(o.IDKind),
		From:    conn.Timestamp(o.From),
		To:      conn.Timestamp(o.To),
	}

	var events []Event
	for {
		page, err := p.api.GetPerson(ctx, req, conn.MayTake(activitypb.MaxQueryTime))
		if err != nil {
			return nil, err
		}

		events = append(events, eventsOf(page.Events)...)
		if page.NextPageToken == "" {
			return &Person{ID: page.Id, AnonymousIDs: page.AnonymousIds, LinkedUserID: page.LinkedUserId, Events: events}, nil
		}
		req.PageToken = page.NextPageToken
	}
}

// EraseUserOptions are the options of [Project.EraseUser].
type EraseUserOptions struct {
	// IDKind says what the id is. Without it, erasing an anonymous id that is linked to a user fails with client.ErrConflict.
	IDKind IDKind
	// Anonymize keeps the events under a random id, without their properties.
	Anonymize bool
}

// EraseUser deletes all of a person's past events, including those that arrive late (GDPR user erasure). Once it returns, no result
// includes them. The Parquet files are rewritten in the background; see [Project.CountPendingErasures]. If EraseUser fails, call it again.
func (p *Project) EraseUser(ctx context.Context, id string, opts *EraseUserOptions) error {
	o := valueOf(opts)
	req := &activitypb.EraseActivityPersonRequest{Project: p.name, Id: id, Kind: string(o.IDKind), Mode: activitypb.Erase}
	if o.Anonymize {
		req.Mode = activitypb.Anonymize
	}

	_, err := p.api.ErasePerson(ctx, req)
	return err
}

// CountPendingErasures returns the number of erasures that have not been applied to the Parquet files yet.
func (p *Project) CountPendingErasures(ctx context.Context) (int, error) {
	resp, err := p.api.GetDeletions(ctx, &activitypb.ActivityRequest{Project: p.name})
	return int(resp.GetPending()), err
}
