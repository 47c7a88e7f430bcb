package holdfasttest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/notifications"
)

// NotificationOptions narrows down the notifications that [Cluster.RequireSent] and [Cluster.RequireNotSent] look for.
type NotificationOptions struct {
	// Channel is the channel on which the notification was sent. By default, any channel will do.
	Channel notifications.Channel
}

// RequireSent returns the notification of a template that was sent to a user, which means that the inbox or a provider has accepted it.
// It fails the test unless there is exactly one, so it also detects duplicates.
//
// It first waits for the deliveries that are due. One that is scheduled for later, or that waits for a retry, has not been sent.
func (c *Cluster) RequireSent(t testing.TB, template, userID string, opts *NotificationOptions) *notifications.LogEntry {
	t.Helper()
	want := newSentFilter(template, userID, opts)
	log := c.settledLog(t, template, userID)

	matches := filter(log, want.matches)
	if len(matches) != 1 {
		t.Fatalf("holdfasttest: want one notification %s, found %d. The user's log has:%s", want, len(matches), lines(log, c.describeEntry))
	}
	return matches[0]
}

// RequireNotSent fails the test if a notification of a template was sent to a user. It first waits for the deliveries that are due, as
// [Cluster.RequireSent] does.
func (c *Cluster) RequireNotSent(t testing.TB, template, userID string, opts *NotificationOptions) {
	t.Helper()
	want := newSentFilter(template, userID, opts)

	if matches := filter(c.settledLog(t, template, userID), want.matches); len(matches) > 0 {
		t.Fatalf("holdfasttest: want no notification %s, found %d:%s", want, len(matches), lines(matches, c.describeEntry))
	}
}

// settledLog returns a user's log once no notification of the template is due or being sent. It polls, because a shared cluster does not
// track its background work, and no cluster tracks a delivery that waits for a provider's pacing.
func (c *Cluster) settledLog(t testing.TB, template, userID string) []*notifications.LogEntry {
	t.Helper()
	cl := c.dialSettled(t)
	defer cl.Close()

	for deadline := time.Now().Add(timeout); ; time.Sleep(pollInterval) {
		// Read the jobs first: one that is no longer open has added its notifications to the log.
		jobs, err := client.Collect(cl.Notifications().ListOpenJobs(contextOf(t)))
		if err != nil {
			t.Fatalf("holdfasttest: list the notification jobs: %v", err)
		}
		jobIsDue := slices.ContainsFunc(jobs, func(job *notifications.Job) bool {
			return job.Template == template && c.isDue(job.NextRunAt)
		})

		log, err := client.Collect(cl.Notifications().ListLog(contextOf(t), userID))
		if err != nil {
			t.Fatalf("holdfasttest: list the notifications of user %q: %v", userID, err)
		}
		deliveryIsDue := slices.ContainsFunc(log, func(entry *notifications.LogEntry) bool {
			return entry.Template == template && slices.ContainsFunc(entry.Deliveries, c.inProgress)
		})

		if !jobIsDue && !deliveryIsDue {
			return log
		}
		if time.Now().After(deadline) {
			t.Fatalf("holdfasttest: template %q is still being sent after %v. The user's log has:%s", template, timeout, lines(log, c.describeEntry))
		}
	}
}

func (c *Cluster) isDue(at time.Time) bool { return !at.IsZero() && !at.After(c.Now()) }

func (c *Cluster) inProgress(d notifications.Delivery) bool {
	return d.State == notifications.DeliverySending || c.isDue(d.DueAt)
}

// describeEntry returns a line for a failure message.
func (c *Cluster) describeEntry(entry *notifications.LogEntry) string {
	var deliveries []string
	for _, d := range entry.Deliveries {
		text := fmt.Sprintf("%s %s", d.Channel, d.State)
		if why := strings.TrimSpace(d.Reason + " " + d.Detail); why != "" {
			text += " (" + why + ")"
		}
		if !d.DueAt.IsZero() {
			text += fmt.Sprintf(", due in %v", c.until(d.DueAt))
		}
		deliveries = append(deliveries, text)
	}
	return fmt.Sprintf("template %q: %s", entry.Template, strings.Join(deliveries, "; "))
}

// sentFilter selects the sent notifications of a user.
type sentFilter struct {
	template, userID string
	channel          notifications.Channel
}

func newSentFilter(template, userID string, opts *NotificationOptions) sentFilter {
	return sentFilter{template: template, userID: userID, channel: cmp.Or(opts, &NotificationOptions{}).Channel}
}

func (f sentFilter) matches(entry *notifications.LogEntry) bool {
	return entry.Template == f.template && slices.ContainsFunc(entry.Deliveries, func(d notifications.Delivery) bool {
		switch d.State {
		case notifications.DeliverySent, notifications.DeliveryDelivered, notifications.DeliveryRead, notifications.DeliveryClicked:
			return f.channel == "" || d.Channel == f.channel
		default:
			return false
		}
	})
}

func (f sentFilter) String() string {
	text := fmt.Sprintf("of template %q sent to user %q", f.template, f.userID)
	if f.channel != "" {
		text += fmt.Sprintf(" on channel %s", f.channel)
	}
	return text
}
