package notifications

import (
	"google.golang.org/grpc"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Service sends notifications, and manages templates, recipients and providers. It is safe for concurrent use.
type Service struct {
	c   *conn.Conn
	api notificationspb.NotificationsClient
}

// New returns the Service for the result of client.Client.Conn. Applications call client.Client.Notifications instead.
func New(cc grpc.ClientConnInterface) *Service {
	c := conn.Of(cc)
	return &Service{c: c, api: notificationspb.NewNotificationsClient(c.Retrying())}
}

// Channel is a way to reach a user.
type Channel string

// The channels.
const (
	Push    Channel = notificationspb.Push
	Email   Channel = notificationspb.Email
	SMS     Channel = notificationspb.SMS
	Voice   Channel = notificationspb.Voice
	InApp   Channel = notificationspb.InApp // the user's inbox; see [Service.ListInbox]
	Webhook Channel = notificationspb.Webhook
)

// convertStrings converts a list to another string type.
func convertStrings[To, From ~string](list []From) (converted []To) {
	for _, s := range list {
		converted = append(converted, To(s))
	}
	return converted
}

// valueOf returns *p, or the zero value if p is nil.
func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
