package notifications

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
)

// SendOptions are the options of [Service.Send], [Service.SendToAll] and [Service.SendWhere].
type SendOptions struct {
	// Variables is a map or a struct, which is encoded as a JSON object of up to 32 KiB. It must have every variable that the template
	// needs.
	Variables any
	// Priority overrides that of the template. It is from 1, the lowest, to 5.
	Priority uint32
	// Channels override those of the template.
	Channels []Channel

	// At is when to send. At most one of At, LocalTime and Cron may be set. If none is, the job starts immediately.
	At time.Time
	// LocalTime is when to send in each recipient's time zone, such as "2027-03-28T09:00".
	LocalTime string
	// Cron is a cron expression. The job recurs until it is cancelled.
	Cron string
	// Zone is the IANA time zone of Cron, and of LocalTime for recipients who have none. The default is UTC.
	Zone string
	// ExpiresIn is the TTL, counted from the scheduled time. An expired notification is not sent. The default is a day, the maximum 21
	// days.
	ExpiresIn time.Duration

	// Key is an idempotency key. For 30 days, a call with the same credential, key and arguments returns the same job. For a day, a
	// call with the same key and other arguments or users fails with client.ErrConflict.
	Key string
}

// SendResult describes the job that [Service.Send] has started.
type SendResult struct {
	JobID string
	// StartsAt is when the job starts. Quiet hours, digests and time zones can delay individual deliveries.
	StartsAt time.Time
	// Rejected lists the first 100 invalid user ids.
	Rejected []RejectedUser
}

// RejectedUser describes an invalid user id that was skipped.
type RejectedUser struct {
	// Index is the position of the id in the list of users, from 0.
	Index int
	// Reason is a stable code, and Detail a text for people.
	Reason, Detail string
}

// Send starts a job that sends a template to up to 100,000 users, whose ids must fit in a request of 4 MiB. Invalid ids are skipped
// and listed in the result. The error is client.ErrNotFound if the template does not exist, and client.ErrInvalid if a variable is missing.
func (s *Service) Send(ctx context.Context, template string, userIDs []string, opts *SendOptions) (*SendResult, error) {
	o := valueOf(opts)
	variables, err := structOf(o.Variables)
	if err != nil {
		return nil, err
	}

	req := &notificationspb.SendRequest{
		TemplateId:  template,
		UserIds:     userIDs,
		Variables:   variables,
		Priority:    o.Priority,
		Channels:    convertStrings[string](o.Channels),
		ScheduledAt: conn.Timestamp(o.At),
		LocalTime:   o.LocalTime,
		Cron:        o.Cron,
		Zone:        o.Zone,
		ExpiresIn:   conn.FloatSeconds(o.ExpiresIn),
	}
	resp, err := s.send(ctx, req, o.Key)
	if err != nil {
		return nil, err
	}

	result := &SendResult{JobID: resp.JobId, StartsAt: conn.TimeOf(resp.EstimatedDelivery)}
	for _, user := range resp.Rejected {
		result.Rejected = append(result.Rejected, RejectedUser{Index: int(user.Index), Reason: user.Reason, Detail: user.Detail})
	}
	return result, nil
}

func (s *Service) send(ctx context.Context, req *notificationspb.SendRequest, key string) (*notificationspb.SendResponse, error) {
	// A send to one user without an idempotency key goes directly to the user's shard in a frame. All other sends are gRPC calls.
	if len(req.UserIds) != 1 || key != "" {
		return s.api.Send(ctx, req, conn.WithKey(key))
	}

	resp := &notificationspb.SendResponse{}
	op := conn.Op{Type: notificationspb.TypeID, Number: notificationspb.FrameSend}
	return resp, s.c.ExecuteInto(ctx, s.c.ShardOf(req.UserIds[0]), op, req, resp)
}

// BulkResult describes the job that [Service.SendToAll] or [Service.SendWhere] has started.
type BulkResult struct {
	JobID string
	// EstimatedUsers is the number of recipients. It is exact in a small cluster, and otherwise extrapolated from a sample.
	EstimatedUsers int
}

// SendToAll starts a job for every known user that the client has access to. A user is known if they have a profile, a device, or a
// preference other than an opt-out. The users are selected when the job runs.
func (s *Service) SendToAll(ctx context.Context, template string, opts *SendOptions) (*BulkResult, error) {
	return s.bulk(ctx, template, &notificationspb.UserSegment{FilterType: "all_users"}, valueOf(opts))
}

// SendWhere starts a job for the users that [Service.SendToAll] would select and whose attributes match: each attribute named in
// criteria must have one of the listed values.
func (s *Service) SendWhere(ctx context.Context, template string, criteria map[string][]string, opts *SendOptions) (*BulkResult, error) {
	segment := &notificationspb.UserSegment{FilterType: "criteria", Criteria: make(map[string]*structpb.ListValue)}
	for name, values := range criteria {
		list := &structpb.ListValue{}
		for _, value := range values {
			list.Values = append(list.Values, structpb.NewStringValue(value))
		}
		segment.Criteria[name] = list
	}
	return s.bulk(ctx, template, segment, valueOf(opts))
}

func (s *Service) bulk(ctx context.Context, template string, segment *notificationspb.UserSegment, o SendOptions) (*BulkResult, error) {
	variables, err := structOf(o.Variables)
	if err != nil {
		return nil, err
	}

	req := &notificationspb.BulkRequest{
		TemplateId:  template,
		UserSegment: segment,
		Variables:   variables,
		Priority:    o.Priority,
		Channels:    convertStrings[string](o.Channels),
		ScheduledAt: conn.Timestamp(o.At),
		LocalTime:   o.LocalTime,
		Cron:        o.Cron,
		Zone:        o.Zone,
		ExpiresIn:   conn.FloatSeconds(o.ExpiresIn),
	}
	resp, err := s.api.Bulk(ctx, req, conn.WithKey(o.Key))
	if err != nil {
		return nil, err
	}
	return &BulkResult{JobID: resp.JobId, EstimatedUsers: int(resp.EstimatedUsers)}, nil
}

// PreviewOptions are the options of [Service.Preview].
type PreviewOptions struct {
	// UserID is the recipient. By default, the preview is for a user without a profile.
	UserID string
	// Variables are as in [SendOptions].
	Variables any
	// At is the time of the simulated send. The default is now.
	At time.Time
}

// Preview returns a [notificationspb.NotificationPreview] with what a user would receive, and when. It sends nothing.
func (s *Service) Preview(ctx context.Context, template string, opts *PreviewOptions) (*notificationspb.NotificationPreview, error) {
	o := valueOf(opts)
	variables, err := structOf(o.Variables)
	if err != nil {
		return nil, err
	}

	return s.api.Preview(ctx, &notificationspb.NotificationPreviewRequest{
		TemplateId: template,
		UserId:     o.UserID,
		Variables:  variables,
		At:         conn.Timestamp(o.At),
	})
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
