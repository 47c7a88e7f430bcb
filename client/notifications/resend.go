package notifications

import (
	"context"
	"iter"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Recipient is a user that a job has notified.
type Recipient struct {
	UserID string
	// Deliveries has the deliveries that match the options of [Service.ListRecipients].
	Deliveries []Delivery
}

func recipientOf(r *notificationspb.JobRecipient) *Recipient {
	recipient := &Recipient{UserID: r.UserId}
	for _, d := range r.Deliveries {
		recipient.Deliveries = append(recipient.Deliveries, deliveryOf(d))
	}
	return recipient
}

// ListRecipientsOptions are the options of [Service.ListRecipients].
type ListRecipientsOptions struct {
	// Outcome selects the deliveries that one field of [ChannelCounts] counts: DeliveryPending, DeliverySent, DeliveryFailed,
	// DeliverySkipped or DeliveryUnknown.
	Outcome DeliveryState
	// Channel selects the deliveries on one channel.
	Channel Channel
}

// ListRecipients yields the recipients of a job that have a matching delivery, in an arbitrary order. For a recurring job, it considers
// each user's newest notification. The error is client.ErrNotFound if the job does not exist.
func (s *Service) ListRecipients(ctx context.Context, jobID string, opts *ListRecipientsOptions) iter.Seq2[*Recipient, error] {
	o := valueOf(opts)
	recipients := conn.Pages("", func(token string) ([]*notificationspb.JobRecipient, string, error) {
		req := &notificationspb.ListRecipientsRequest{JobId: jobID, Outcome: string(o.Outcome), Channel: string(o.Channel), PageToken: token}
		resp, err := s.api.ListRecipients(ctx, req)
		return resp.GetRecipients(), resp.GetNextPageToken(), err
	})
	return conn.Convert(recipients, recipientOf)
}

// ResendOptions are the options of [Service.Resend].
type ResendOptions struct {
	// Channel selects the deliveries on one channel.
	Channel Channel
	// IncludeUnknown also repeats the deliveries whose outcome is unknown. Their recipients may get the message twice.
	IncludeUnknown bool
}

// Resend starts the failed deliveries of a job again, and returns for how many recipients it did so. It never repeats a delivery
// that was sent, has bounced or is still pending, so after an error it can simply be called again. The error is client.ErrConflict if
// the job was cancelled.
func (s *Service) Resend(ctx context.Context, jobID string, opts *ResendOptions) (resent int, _ error) {
	o := valueOf(opts)
	req := &notificationspb.ResendRequest{JobId: jobID, Channel: string(o.Channel), IncludeUnknown: o.IncludeUnknown}
	for {
		resp, err := s.api.Resend(ctx, req)
		if err != nil {
			return resent, err
		}

		resent += int(resp.Resent)
		if resp.NextPageToken == "" {
			return resent, nil
		}
		req.PageToken = resp.NextPageToken
	}
}
