package console_test

import (
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

func TestNotificationTrackCancelErase(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("notifications").status(200).has("no templates yet")
		api := pb.NewNotificationsClient(c.conn)
		_, err := api.PutTemplate(t.Context(), &pb.Template{
			TemplateId: "welcome", Channels: []string{pb.InApp, pb.Email}, Content: []*pb.Content{{Title: imageTag}},
			Variants: []*pb.TemplateVariant{{Name: "a"}, {Name: "b"}},
		})
		if err != nil {
			t.Fatal(err)
		}
		send := func(cron string) string {
			job, err := api.Send(t.Context(), &pb.SendRequest{TemplateId: "welcome", UserIds: []string{"ann"}, Cron: cron})
			if err != nil {
				t.Fatal(err)
			}
			return job.JobId
		}
		once := send("")
		yearly := send("@yearly")
		time.Sleep(time.Second)

		c.get("notifications").has("notification-template?id=welcome", "in_app, email")
		c.get("notification-template?id=welcome").status(200).has("2000-01-01", "too little data").lacks(imageTag)
		c.get("notification-traffic").status(200).has("Attempts per second")
		c.get("search?q=" + once).has("notification-job?id=" + once)
		c.get("notification-job?id=" + once).has("completed").submit("notification-cancel").submit("notification-cancel").has("The job is cancelled")
		c.get("notification-recipients?id="+once+"&outcome=skipped").has("notification-log?user=ann", "no_address").lacks("in_app")
		c.get("notification-jobs").has(yearly, "@yearly").lacks(once)
		c.as("read:notifications:other*").get("notification-job?id=" + yearly).status(404)
		c.as("read:notifications").get("notification-job?id=" + yearly).status(200).lacks("notification-cancel")
		c.get("notification-job?id=" + yearly).submit("notification-cancel").submit("notification-cancel").has("The job is cancelled")

		c.get("notification-suppressions").submit("notification-suppress", "addresses", "Bob@example.com, +4930123456").has("Suppressed 2 of 2")
		c.as("read:notifications").get("notification-suppressions").has("bob@example.com").lacks("notification-lift")
		c.get("notification-suppressions?address=bob@example.com").submit("notification-lift").submit("notification-lift").has("Lifted")
		c.get("notification-suppressions").has("4930123456").lacks("bob@example.com")

		log := c.get("notification-log?user=ann").has("delivered", "no_address")
		log.submit("notification-erase").has("opt-outs no longer apply").submit("notification-erase", "_name", "ann").has("Erased ann", "no notifications")
	})
}

func TestNotificationJobIsResentToFailedRecipients(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		// An item of this size fails as too large for the inbox.
		api := pb.NewNotificationsClient(c.conn)
		body := `{{range 1000}}` + strings.Repeat("x", 100) + `{{end}}`
		if _, err := api.PutTemplate(t.Context(), &pb.Template{TemplateId: "long", Channels: []string{pb.InApp}, Content: []*pb.Content{{Body: body}}}); err != nil {
			t.Fatal(err)
		}

		job, err := api.Send(t.Context(), &pb.SendRequest{TemplateId: "long", UserIds: []string{"ann", "bob"}})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)

		c.as("read:notifications").get("notification-job?id=" + job.JobId).has("failed recipients").lacks("notification-resend")
		c.get("notification-job?id=" + job.JobId).submit("notification-resend").submit("notification-resend").has("get the job again: 2")
	})
}
