package notifications

import (
	"context"
	"iter"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// PutProfile replaces the addresses, time zone, language and attributes of a user.
func (n *Notifications) PutProfile(ctx context.Context, p *Profile) error {
	// An idempotency key would be stored for a day, which an import of many users would fill.
	return errorOf(conn.Call(ctx, n.c, conn.Idempotent, n.api.PutProfile, p))
}

// Profile returns the profile of a user. If there is none, the error is an ErrNotFound.
func (n *Notifications) Profile(ctx context.Context, user string) (*Profile, error) {
	return conn.Call(ctx, n.c, conn.QuickRead, n.api.GetProfile, &pb.RecipientRequest{UserId: user})
}

// PutDevice registers a device for push messages. If another user has its token, that user loses it.
func (n *Notifications) PutDevice(ctx context.Context, d *Device) error {
	return errorOf(conn.Call(ctx, n.c, conn.Idempotent, n.api.PutDevice, d))
}

// DeleteDevice removes a device. It also succeeds if there is none.
func (n *Notifications) DeleteDevice(ctx context.Context, user, device string) error {
	return errorOf(conn.Call(ctx, n.c, conn.Keyed, n.api.DeleteDevice, &pb.PushDeviceRequest{UserId: user, DeviceId: device}))
}

// PutPreferences replaces the preferences with the given categories and channels, and keeps all others. After it has
// returned, no delivery that it forbids begins.
func (n *Notifications) PutPreferences(ctx context.Context, user string, preferences ...*Preference) error {
	// With a key, a late attempt cannot undo a later opt-out.
	return errorOf(conn.Call(ctx, n.c, conn.Keyed, n.api.PutPreferences, &pb.PutPreferencesRequest{UserId: user, Preferences: preferences}))
}

// Preferences returns the preferences of a user, grouped by category.
func (n *Notifications) Preferences(ctx context.Context, user string) (*Preferences, error) {
	return conn.Call(ctx, n.c, conn.QuickRead, n.api.GetPreferences, &pb.RecipientRequest{UserId: user})
}

// Log yields the notifications of a user from the last 30 days, newest first. It ends after an error.
func (n *Notifications) Log(ctx context.Context, user string) iter.Seq2[*Logged, error] {
	return conn.Pages("", func(token string) ([]*Logged, string, error) {
		r, err := conn.Call(ctx, n.c, conn.QuickRead, n.api.Log, &pb.RecipientPageRequest{UserId: user, PageToken: token})
		return r.GetNotifications(), r.GetNextPageToken(), err
	})
}

// Erase deletes a user's profile, devices, preferences, notifications and inbox.
func (n *Notifications) Erase(ctx context.Context, user string) error {
	return errorOf(conn.Call(ctx, n.c, conn.Keyed, n.api.Erase, &pb.RecipientRequest{UserId: user}))
}

// Inbox returns up to 100 items of a user's inbox, newest first. pageToken is "", or the NextPageToken of the previous page.
func (n *Notifications) Inbox(ctx context.Context, user, pageToken string) (*Inbox, error) {
	return conn.Call(ctx, n.c, conn.QuickRead, n.api.GetInbox, &pb.RecipientPageRequest{UserId: user, PageToken: pageToken})
}

// MarkRead marks 1 to 1000 items as read, and returns the number of unread ones.
func (n *Notifications) MarkRead(ctx context.Context, user string, ids ...string) (unread uint32, _ error) {
	r, err := conn.Call(ctx, n.c, conn.Idempotent, n.api.MarkRead, &pb.MarkReadRequest{UserId: user, Ids: ids})
	return r.GetUnread(), err
}

// MarkAllRead marks all items of a user's inbox as read.
func (n *Notifications) MarkAllRead(ctx context.Context, user string) error {
	return errorOf(conn.Call(ctx, n.c, conn.Keyed, n.api.MarkRead, &pb.MarkReadRequest{UserId: user, All: true}))
}

// Ticket returns a credential with which a user's browser can use the inbox and record events, for an hour.
func (n *Notifications) Ticket(ctx context.Context, user string) (*Ticket, error) {
	return conn.Call(ctx, n.c, conn.Idempotent, n.api.IssueTicket, &pb.RecipientRequest{UserId: user})
}
