package notifications

import (
	"context"
	"iter"
	"time"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// JobState is the progress of a job.
type JobState string

// The states of a job.
const (
	JobPending    JobState = "pending"
	JobProcessing JobState = "processing"
	JobCompleted  JobState = "completed" // every delivery has an outcome
	JobCancelled  JobState = "cancelled"
)

// Job describes the progress of one send.
type Job struct {
	ID string
	// Template is the id of the template.
	Template string
	State    JobState
	// Recipients is the number of recipients so far. A recurring job counts each of them once for each run.
	Recipients int
	// Deliveries has the counts for each channel.
	Deliveries []ChannelCounts
	// Cron is the schedule of a recurring job.
	Cron      string
	CreatedAt time.Time
	// NextRunAt is zero if the job has reached all recipients and does not recur.
	NextRunAt time.Time
}

// ChannelCounts counts the deliveries of a job on one channel.
type ChannelCounts struct {
	Channel Channel
	// Each delivery is counted in exactly one of these fields.
	Pending, Sent, Failed, Skipped, Unknown int
	// These fields count subsets of Sent.
	Delivered, Read, Clicked int
}

func jobOf(status *notificationspb.JobStatus) *Job {
	job := &Job{
		ID:         status.JobId,
		Template:   status.TemplateId,
		State:      JobState(status.Status),
		Recipients: int(status.TotalRecipients),
		Cron:       status.Cron,
		CreatedAt:  conn.TimeOf(status.CreatedAt),
		NextRunAt:  conn.TimeOf(status.NextRunAt),
	}

	for _, counts := range status.Deliveries {
		job.Deliveries = append(job.Deliveries, ChannelCounts{
			Channel:   Channel(counts.Channel),
			Pending:   int(counts.Pending),
			Sent:      int(counts.Sent),
			Failed:    int(counts.Failed),
			Skipped:   int(counts.Skipped),
			Unknown:   int(counts.Unknown),
			Delivered: int(counts.Delivered),
			Read:      int(counts.Read),
			Clicked:   int(counts.Clicked),
		})
	}
	return job
}

// GetJob returns the progress of a job. After 30 days, the error is client.ErrNotFound.
func (s *Service) GetJob(ctx context.Context, id string) (*Job, error) {
	status, err := s.api.Status(ctx, &notificationspb.NotificationJobRequest{JobId: id})
	if err != nil {
		return nil, err
	}
	return jobOf(status), nil
}

// CancelJob cancels a job. Once it returns, no further delivery of the job starts.
func (s *Service) CancelJob(ctx context.Context, id string) (*Job, error) {
	status, err := s.api.CancelNotifications(ctx, &notificationspb.NotificationJobRequest{JobId: id})
	if err != nil {
		return nil, err
	}
	return jobOf(status), nil
}

// ListOpenJobs yields recurring jobs, and multi-user jobs that have not yet created all their notifications, without their Deliveries.
func (s *Service) ListOpenJobs(ctx context.Context) iter.Seq2[*Job, error] {
	statuses := conn.Pages("", func(token string) ([]*notificationspb.JobStatus, string, error) {
		resp, err := s.api.ListOpenJobs(ctx, &notificationspb.ListOpenJobsRequest{PageToken: token})
		return resp.GetJobs(), resp.GetNextPageToken(), err
	})
	return conn.Convert(statuses, jobOf)
}

// Event is something that happens to a notification after it was sent.
type Event string

// The events of a notification.
const (
	EventDelivered    Event = "delivered"
	EventRead         Event = "read"
	EventClicked      Event = "clicked"
	EventAcknowledged Event = "acknowledged" // the notification is not sent on any further channel
	EventBounced      Event = "bounced"      // suppresses the address
	EventComplained   Event = "complained"   // suppresses the address
)

// RecordEvent records an event of the delivery to a user on a channel. For EventAcknowledged, channel may be empty. For a recurring
// job, the event applies to the user's newest notification.
func (s *Service) RecordEvent(ctx context.Context, jobID, userID string, channel Channel, event Event) error {
	req := &notificationspb.ReceiptRequest{JobId: jobID, UserId: userID, Channel: string(channel), Type: string(event)}
	_, err := s.api.RecordEvent(ctx, req)
	return err
}

// LogEntry describes one notification of a user.
type LogEntry struct {
	JobID string
	// Template is the id of the template.
	Template string
	// Variant is the name of the template's variant that the user got, if it has variants.
	Variant  string
	Priority uint32
	// Acknowledged is true after an EventAcknowledged.
	Acknowledged bool
	// Deliveries has one entry for each channel.
	Deliveries []Delivery
	CreatedAt  time.Time
}

// DeliveryState is the progress or the outcome of a delivery.
type DeliveryState string

// The states of a delivery.
const (
	DeliveryPending   DeliveryState = "pending"
	DeliverySending   DeliveryState = "sending"
	DeliverySent      DeliveryState = "sent" // a provider has accepted the message
	DeliveryDelivered DeliveryState = "delivered"
	DeliveryRead      DeliveryState = "read"
	DeliveryClicked   DeliveryState = "clicked"
	DeliveryFailed    DeliveryState = "failed"
	DeliverySkipped   DeliveryState = "skipped"
	DeliveryUnknown   DeliveryState = "unknown" // the message may have been sent
)

// Delivery describes a notification on one channel.
type Delivery struct {
	Channel Channel
	State   DeliveryState
	// Reason is a stable code for why the delivery is waiting or was not sent, such as "quiet_hours", "capped" or "expired".
	Reason string
	// Detail is a text for people: the provider's last response, or the error of the template.
	Detail string
	// Provider is the name of the provider.
	Provider string
	Attempts int
	// MessageID is the Message-ID of a mail, with its angle brackets.
	MessageID string
	// DueAt is when a pending delivery is next processed.
	DueAt     time.Time
	UpdatedAt time.Time
}

func logEntryOf(logged *notificationspb.LoggedNotification) *LogEntry {
	entry := &LogEntry{
		JobID:        logged.JobId,
		Template:     logged.TemplateId,
		Variant:      logged.Variant,
		Priority:     logged.Priority,
		Acknowledged: logged.Acknowledged,
		CreatedAt:    conn.TimeOf(logged.CreatedAt),
	}

	for _, d := range logged.Deliveries {
		entry.Deliveries = append(entry.Deliveries, deliveryOf(d))
	}
	return entry
}

func deliveryOf(d *notificationspb.LoggedDelivery) Delivery {
	return Delivery{
		Channel:   Channel(d.Channel),
		State:     DeliveryState(d.State),
		Reason:    d.Reason,
		Detail:    d.Detail,
		Provider:  d.Provider,
		Attempts:  int(d.Attempts),
		MessageID: d.MessageId,
		DueAt:     conn.TimeOf(d.DueAt),
		UpdatedAt: conn.TimeOf(d.UpdatedAt),
	}
}

// ListLog yields a user's notifications from the last 30 days, newest first.
func (s *Service) ListLog(ctx context.Context, userID string) iter.Seq2[*LogEntry, error] {
	logged := conn.Pages("", func(token string) ([]*notificationspb.LoggedNotification, string, error) {
		resp, err := s.api.Log(ctx, &notificationspb.RecipientPageRequest{UserId: userID, PageToken: token})
		return resp.GetNotifications(), resp.GetNextPageToken(), err
	})
	return conn.Convert(logged, logEntryOf)
}
