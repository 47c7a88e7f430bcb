package notifications

import (
	"context"
	"iter"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// PutProfile replaces the addresses, time zone, language and attributes of a user.
func (n *Notifications) PutProfile(ctx context.Context, p *Profile) error {
	return dropResponse(n.api.PutProfile(ctx, p))
}

// Profile returns the profile of a user. If there is none, the error is an ErrNotFound.
func (n *Notifications) Profile(ctx context.Context, user string) (*Profile, error) {
	return n.api.GetProfile(ctx, &pb.RecipientRequest{UserId: user})
}

// PutDevice registers a device for push messages. If its push token is registered to another user, that registration is removed.
func (n *Notifications) PutDevice(ctx context.Context, d *Device) error {
	return dropResponse(n.api.PutDevice(ctx, d))
}

// DeleteDevice removes a device. It also succeeds if there is none.
func (n *Notifications) DeleteDevice(ctx context.Context, user, device string) error {
	return dropResponse(n.api.DeleteDevice(ctx, &pb.PushDeviceRequest{UserId: user, DeviceId: device}))
}

// PutPreferences replaces the preferences with the given categories and channels, and keeps all others. Every delivery that starts
// after PutPreferences returns respects the new preferences.
func (n *Notifications) PutPreferences(ctx context.Context, user string, preferences ...*Preference) error {
	return dropResponse(n.api.PutPreferences(ctx, &pb.PutPreferencesRequest{UserId: user, Preferences: preferences}))
}

// Preferences returns the preferences of a user, grouped by category.
func (n *Notifications) Preferences(ctx context.Context, user string) (*Preferences, error) {
	return n.api.GetPreferences(ctx, &pb.RecipientRequest{UserId: user})
}

// Log yields a user's notifications from the last 30 days, newest first. Iteration stops after an error.
func (n *Notifications) Log(ctx context.Context, user string) iter.Seq2[*Logged, error] {
	return conn.Pages("", func(token string) ([]*Logged, string, error) {
		resp, err := n.api.Log(ctx, &pb.RecipientPageRequest{UserId: user, PageToken: token})
		return resp.GetNotifications(), resp.GetNextPageToken(), err
	})
}

// Erase deletes a user's profile, devices, preferences, notifications and inbox (GDPR's right to erasure).
func (n *Notifications) Erase(ctx context.Context, user string) error {
	return dropResponse(n.api.Erase(ctx, &pb.RecipientRequest{UserId: user}))
}

// Inbox returns up to 100 items of a user's inbox, newest first. pageToken is "", or the NextPageToken of the previous page.
func (n *Notifications) Inbox(ctx context.Context, user, pageToken string) (*Inbox, error) {
	return n.api.GetInbox(ctx, &pb.RecipientPageRequest{UserId: user, PageToken: pageToken})
}

// MarkRead marks 1 to 1000 items as read, and returns the number of unread ones.
func (n *Notifications) MarkRead(ctx context.Context, user string, ids ...string) (unread uint32, _ error) {
	resp, err := n.api.MarkRead(ctx, &pb.MarkReadRequest{UserId: user, Ids: ids})
	return resp.GetUnread(), err
}

// MarkAllRead marks all items of a user's inbox as read.
func (n *Notifications) MarkAllRead(ctx context.Context, user string) error {
	return dropResponse(n.api.MarkRead(ctx, &pb.MarkReadRequest{UserId: user, All: true}))
}

// Ticket returns a signed token that lets a user's browser access the inbox and record events for an hour.
func (n *Notifications) Ticket(ctx context.Context, user string) (*Ticket, error) {
	return n.api.IssueTicket(ctx, &pb.InboxTicketRequest{UserId: user})
}

// ReadOnlyTicket is like Ticket, but the token can only read the inbox. Use it in URLs, such as that of the inbox's event stream.
func (n *Notifications) ReadOnlyTicket(ctx context.Context, user string) (*Ticket, error) {
	return conn.RequireReadOnly(n.api.IssueTicket(ctx, &pb.InboxTicketRequest{UserId: user, ReadOnly: true}))
}
