package notifications

import (
	"context"
	"iter"
	"time"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// InboxItem is a message on the channel InApp.
type InboxItem struct {
	ID        string
	JobID     string
	Title     string
	Body      string
	Read      bool
	Archived  bool
	CreatedAt time.Time
	// Link and Data are rendered from the template's [Content].
	Link string
	Data map[string]string
}

func inboxItemOf(item *notificationspb.InboxItem) *InboxItem {
	return &InboxItem{
		ID:        item.Id,
		JobID:     item.JobId,
		Title:     item.Title,
		Body:      item.Body,
		Read:      item.Read,
		Archived:  item.Archived,
		CreatedAt: conn.TimeOf(item.CreatedAt),
		Link:      item.Link,
		Data:      item.Data,
	}
}

// ListInboxOptions are the options of [Service.ListInbox].
type ListInboxOptions struct {
	// Unread selects only the items that are not read.
	Unread bool
	// Archived lists the archive instead of the inbox.
	Archived bool
}

// ListInbox yields the items of a user's inbox, newest first. Items are kept for 30 days.
func (s *Service) ListInbox(ctx context.Context, userID string, opts *ListInboxOptions) iter.Seq2[*InboxItem, error] {
	o := valueOf(opts)
	items := conn.Pages("", func(token string) ([]*notificationspb.InboxItem, string, error) {
		req := &notificationspb.GetInboxRequest{UserId: userID, PageToken: token, Unread: o.Unread, Archived: o.Archived}
		resp, err := s.api.GetInbox(ctx, req)
		return resp.GetItems(), resp.GetNextPageToken(), err
	})
	return conn.Convert(items, inboxItemOf)
}

// CountUnread returns the number of items in a user's inbox that are neither read nor archived.
func (s *Service) CountUnread(ctx context.Context, userID string) (int, error) {
	resp, err := s.api.GetInbox(ctx, &notificationspb.GetInboxRequest{UserId: userID, PageSize: 1})
	return int(resp.GetUnread()), err
}

// MarkRead marks 1 to 1000 items of a user's inbox as read, and returns the number of unread ones.
func (s *Service) MarkRead(ctx context.Context, userID string, itemIDs ...string) (unread int, _ error) {
	resp, err := s.api.MarkRead(ctx, &notificationspb.MarkReadRequest{UserId: userID, Ids: itemIDs})
	return int(resp.GetUnread()), err
}

// MarkAllRead marks all items of a user's inbox as read.
func (s *Service) MarkAllRead(ctx context.Context, userID string) error {
	_, err := s.api.MarkRead(ctx, &notificationspb.MarkReadRequest{UserId: userID, All: true})
	return err
}

// ArchiveItems moves 1 to 1000 items of a user's inbox to the archive, and returns the number of unread items that remain.
func (s *Service) ArchiveItems(ctx context.Context, userID string, itemIDs ...string) (unread int, _ error) {
	resp, err := s.api.ArchiveItems(ctx, &notificationspb.InboxItemsRequest{UserId: userID, Ids: itemIDs})
	return int(resp.GetUnread()), err
}

// UnarchiveItems moves 1 to 1000 items from a user's archive back to the inbox, and returns the number of unread items.
func (s *Service) UnarchiveItems(ctx context.Context, userID string, itemIDs ...string) (unread int, _ error) {
	resp, err := s.api.UnarchiveItems(ctx, &notificationspb.InboxItemsRequest{UserId: userID, Ids: itemIDs})
	return int(resp.GetUnread()), err
}

// DeleteItems deletes 1 to 1000 items of a user's inbox or archive. Deleting a missing item is not an error.
func (s *Service) DeleteItems(ctx context.Context, userID string, itemIDs ...string) error {
	_, err := s.api.DeleteItems(ctx, &notificationspb.InboxItemsRequest{UserId: userID, Ids: itemIDs})
	return err
}

// Ticket is a short-lived signed token for one user's browser.
type Ticket struct {
	// Token is sent as "Authorization: Bearer". Requests that only read also accept it as ?ticket=.
	Token     string
	ExpiresAt time.Time
}

// CreateTicketOptions are the options of [Service.CreateTicket].
type CreateTicketOptions struct {
	// ReadOnly limits the ticket to reading. Put only such tickets into URLs, such as that of the inbox's event stream.
	ReadOnly bool
}

// CreateTicket returns a token that lets a user's browser access the inbox and the preferences, and record events, for an hour.
func (s *Service) CreateTicket(ctx context.Context, userID string, opts *CreateTicketOptions) (*Ticket, error) {
	o := valueOf(opts)
	ticket, err := s.api.IssueTicket(ctx, &notificationspb.InboxTicketRequest{UserId: userID, ReadOnly: o.ReadOnly})
	if o.ReadOnly {
		ticket, err = conn.RequireReadOnly(ticket, err)
	}
	if err != nil {
		return nil, err
	}
	return &Ticket{Token: ticket.Ticket, ExpiresAt: conn.TimeOf(ticket.ExpiresAt)}, nil
}
