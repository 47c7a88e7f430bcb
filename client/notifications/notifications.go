// Package notifications sends messages to users by push, e-mail, SMS, voice, an inbox and webhooks. To use it, call
// client.Client.Notifications. docs/types/notifications.md describes the behavior.
package notifications

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
)

// The channels.
const (
	Push    = pb.Push
	Email   = pb.Email
	SMS     = pb.SMS
	Voice   = pb.Voice
	InApp   = pb.InApp
	Webhook = pb.Webhook
)

// Aliases of the API messages. Package api/pb/notifications documents their fields.
type (
	Template     = pb.Template
	Content      = pb.Content
	Variant      = pb.TemplateVariant
	Stats        = pb.TemplateStats
	Profile      = pb.Recipient
	Device       = pb.PushDevice
	Subscription = pb.PushSubscription
	Keys         = pb.PushKeys
	Preference   = pb.Preference
	Settings     = pb.PreferenceSettings
	Preferences  = pb.Preferences
	Provider     = pb.Provider
	Job          = pb.SendResponse
	BulkJob      = pb.BulkResponse
	Status       = pb.JobStatus
	Preview      = pb.NotificationPreview
	Event        = pb.ReceiptRequest
	Logged       = pb.LoggedNotification
	Inbox        = pb.Inbox
	Ticket       = pb.InboxTicket
)

// Message describes what to send, and when.
type Message struct {
	// Template is the id of a template.
	Template string
	// Variables is a map or a struct, which is encoded as a JSON object of up to 32 KiB. It may be nil.
	Variables any
	// Priority and Channels override the template's values, unless they are zero.
	Priority uint32
	Channels []string
	// At most one of At, LocalTime and Cron may be set. If none is, the message is sent immediately. LocalTime is a time such as
	// "2027-03-28T09:00" in each recipient's time zone. Zone is the IANA time zone for Cron, and the fallback for recipients who
	// have none.
	At              time.Time
	LocalTime, Cron string
	Zone            string
	// ExpiresIn is the message's TTL: after this time, it is no longer sent. The default is a day.
	ExpiresIn time.Duration
	// Key is an optional idempotency key. For 30 days, a call with the same credential, key and arguments returns the same job.
	// For a day, a call with the same key and other arguments or users fails with ErrConflict.
	Key string
}

// Notifications is the API of notifications. It is safe for concurrent use.
type Notifications struct {
	c   *conn.Conn
	api pb.NotificationsClient
}

// New is used by package client. Applications call client.Client.Notifications instead.
func New(c *conn.Conn) *Notifications {
	return &Notifications{c, pb.NewNotificationsClient(c.Retrying())}
}

// structOf converts variables to a protobuf Struct through JSON. It rejects numbers that a Struct would round.
func structOf(variables any) (*structpb.Struct, error) {
	if variables == nil {
		return nil, nil
	}

	s := &structpb.Struct{}
	text, err := json.Marshal(variables)
	if err == nil && string(text) != "null" {
		err = cmp.Or(exact.CheckJSON(text), s.UnmarshalJSON(text))
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the variables: %w", conn.ErrInvalid, err)
	}
	return s, nil
}

// Send starts a job that sends a message to up to 100,000 users. Invalid ids are skipped and listed in Job.Rejected.
func (n *Notifications) Send(ctx context.Context, m Message, users ...string) (*Job, error) {
	variables, err := structOf(m.Variables)
	if err != nil {
		return nil, err
	}

	req := &pb.SendRequest{
		TemplateId: m.Template, UserIds: users, Variables: variables, Priority: m.Priority, Channels: m.Channels,
		ScheduledAt: conn.Timestamp(m.At), LocalTime: m.LocalTime, Cron: m.Cron, Zone: m.Zone, ExpiresIn: m.ExpiresIn.Seconds(),
	}

	// A send to one user without an idempotency key goes directly to the user's shard in a frame. All other sends are gRPC calls.
	if len(users) != 1 || m.Key != "" {
		return n.api.Send(ctx, req, conn.WithKey(m.Key))
	}

	job := &Job{}
	if err := n.c.ExecuteInto(ctx, n.c.ShardOf(users[0]), conn.Op{Type: pb.TypeID, Number: pb.FrameSend}, req, job); err != nil {
		return nil, err
	}
	return job, nil
}

// SendToAll starts a job for every known user that the client has access to. A user is known if they have a profile, a device, or a
// preference other than an opt-out.
func (n *Notifications) SendToAll(ctx context.Context, m Message) (*BulkJob, error) {
	return n.bulk(ctx, m, &pb.UserSegment{FilterType: "all_users"})
}

// SendWhere starts a job for the users that SendToAll would select and whose attributes match: each attribute named in criteria
// must have one of the listed values.
func (n *Notifications) SendWhere(ctx context.Context, m Message, criteria map[string][]string) (*BulkJob, error) {
	segment := &pb.UserSegment{FilterType: "criteria", Criteria: make(map[string]*structpb.ListValue)}
	for name, values := range criteria {
		list := &structpb.ListValue{}
		for _, value := range values {
			list.Values = append(list.Values, structpb.NewStringValue(value))
		}
		segment.Criteria[name] = list
	}
	return n.bulk(ctx, m, segment)
}

func (n *Notifications) bulk(ctx context.Context, m Message, segment *pb.UserSegment) (*BulkJob, error) {
	variables, err := structOf(m.Variables)
	if err != nil {
		return nil, err
	}

	return n.api.Bulk(ctx, &pb.BulkRequest{
		TemplateId: m.Template, UserSegment: segment, Variables: variables, Priority: m.Priority, Channels: m.Channels,
		ScheduledAt: conn.Timestamp(m.At), LocalTime: m.LocalTime, Cron: m.Cron, Zone: m.Zone, ExpiresIn: m.ExpiresIn.Seconds(),
	}, conn.WithKey(m.Key))
}

// Preview returns what a user would receive from a send at the given time, or now if at is zero. It sends nothing.
func (n *Notifications) Preview(ctx context.Context, template, user string, variables any, at time.Time) (*Preview, error) {
	s, err := structOf(variables)
	if err != nil {
		return nil, err
	}
	req := &pb.NotificationPreviewRequest{TemplateId: template, UserId: user, Variables: s, At: conn.Timestamp(at)}
	return n.api.Preview(ctx, req)
}

// Status returns the progress of a job. After 30 days, the error is an ErrNotFound.
func (n *Notifications) Status(ctx context.Context, job string) (*Status, error) {
	return n.api.Status(ctx, &pb.NotificationJobRequest{JobId: job})
}

// Cancel cancels a job. Once Cancel returns, no further delivery of the job starts.
func (n *Notifications) Cancel(ctx context.Context, job string) (*Status, error) {
	return n.api.CancelNotifications(ctx, &pb.NotificationJobRequest{JobId: job})
}

// OpenJobs yields recurring jobs, and multi-user jobs that have not yet created all their notifications. Iteration stops after
// an error.
func (n *Notifications) OpenJobs(ctx context.Context) iter.Seq2[*Status, error] {
	return conn.Pages("", func(token string) ([]*Status, string, error) {
		resp, err := n.api.ListOpenJobs(ctx, &pb.ListOpenJobsRequest{PageToken: token})
		return resp.GetJobs(), resp.GetNextPageToken(), err
	})
}

// Record records a delivery event, such as a read or a bounce. After an "acknowledged" event, the notification is not sent on
// any further channel.
func (n *Notifications) Record(ctx context.Context, e *Event) error {
	return dropResponse(n.api.RecordEvent(ctx, e))
}

func dropResponse[R any](_ R, err error) error { return err }

// PutTemplate stores a template and returns it with defaults filled in. If it cannot be rendered, the error is an ErrInvalid.
func (n *Notifications) PutTemplate(ctx context.Context, t *Template) (*Template, error) {
	return n.api.PutTemplate(ctx, t)
}

// Template returns a template.
func (n *Notifications) Template(ctx context.Context, id string) (*Template, error) {
	return n.api.GetTemplate(ctx, &pb.TemplateRequest{TemplateId: id})
}

// DeleteTemplate deletes a template, so that new jobs cannot use it. Existing jobs are not affected.
func (n *Notifications) DeleteTemplate(ctx context.Context, id string) error {
	return dropResponse(n.api.DeleteTemplate(ctx, &pb.TemplateRequest{TemplateId: id}))
}

// Templates yields the templates in a category, ordered by id. An empty category selects all. Iteration stops after an error.
func (n *Notifications) Templates(ctx context.Context, category string) iter.Seq2[*Template, error] {
	return conn.Pages("", func(token string) ([]*Template, string, error) {
		resp, err := n.api.ListTemplates(ctx, &pb.ListTemplatesRequest{Category: category, PageToken: token})
		return resp.GetTemplates(), resp.GetNextPageToken(), err
	})
}

// Stats returns a template's daily delivery counts for the last days days (30 if days is 0), and compares its variants.
func (n *Notifications) Stats(ctx context.Context, template string, days uint32) (*Stats, error) {
	return n.api.Stats(ctx, &pb.TemplateStatsRequest{TemplateId: template, Days: days})
}

// PutProvider stores a provider. The result includes the secret only if the server generated one for a webhook.
func (n *Notifications) PutProvider(ctx context.Context, p *Provider) (*Provider, error) {
	return n.api.PutProvider(ctx, p)
}

// Providers returns all providers, without their secrets.
func (n *Notifications) Providers(ctx context.Context) ([]*Provider, error) {
	resp, err := n.api.ListProviders(ctx, &pb.ListProvidersRequest{})
	return resp.GetProviders(), err
}

// DeleteProvider deletes a provider.
func (n *Notifications) DeleteProvider(ctx context.Context, name string) error {
	return dropResponse(n.api.DeleteProvider(ctx, &pb.ProviderRequest{Name: name}))
}
