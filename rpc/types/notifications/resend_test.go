package notifications

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// recipients returns the sorted ids of a job's recipients, read in pages of seven. filter is empty or starts with "&".
func (n *node) recipients(job, filter string) (users []string) {
	n.t.Helper()
	for token := ""; ; {
		page := n.call("GET", "/notifications/"+job+"/recipients?page_size=7&page_token="+token+filter, "")
		for _, r := range page["recipients"].([]any) {
			users = append(users, at(r, "user_id"))
		}

		if token = at(page, "next_page_token"); token == "" {
			slices.Sort(users)
			return users
		}
	}
}

// resend resends a job, lets the deliveries finish, and returns the number of recipients.
func (n *node) resend(job, body string) string {
	n.t.Helper()
	resent := at(n.call("POST", "/notifications/"+job+"/resend", "%s", body), "resent")
	n.settle()
	return resent
}

// failDuringOutage calls send while a provider is down, and restores the provider after a job with a TTL of a minute has expired.
func (n *node) failDuringOutage(hook *httpServer, send func() (job string)) (job string) {
	hook.defaultReply.Store(&reply{status: http.StatusServiceUnavailable})
	job = send()
	n.advance(20 * time.Minute)

	hook.defaultReply.Store(nil)
	for hook.count() > 0 {
		hook.requests.take()
	}
	return job
}

func TestJobListsRecipientsByOutcomeAcrossShards(t *testing.T) {
	withInbox(t, func(n *node) {
		n.putPreference("u3", `{"category": "*", "channel": "*", "enabled": false}`)
		job := n.sendMany("note", 60, "")
		n.advance(5 * time.Second)
		n.SplitAll()

		all := n.recipients(job, "")
		n.want("all recipients, and the distinct ones", []int{len(all), len(slices.Compact(all))}, "[60 60]")
		n.want("sent", len(n.recipients(job, "&outcome=sent")), 59)
		n.want("skipped", n.recipients(job, "&outcome=skipped"), "[u3]")
		n.want("another channel", n.recipients(job, "&channel=email"), "[]")
		n.want("a job for one user", n.recipients(n.send("note", "ann", "x"), ""), "[ann]")
		n.wantError(400, "outcome", "GET", "/notifications/"+job+"/recipients?outcome=lost", "")

		n.call("DELETE", "/users/u3/notifications", "")
		n.want("skipped, after an erasure", n.recipients(job, "&outcome=skipped"), "[]")
	})
}

func TestRecurringJobListsEachRecipientOnce(t *testing.T) {
	withInbox(t, func(n *node) {
		job := n.sendMany("note", 2, `, "cron": "@hourly"`)
		n.advance(3*time.Hour + time.Minute)
		n.want("the recipients", n.recipients(job, ""), "[u0 u1]")
	})
}

func TestResendRepeatsOnlyFailedDeliveriesAndHonorsOptOutsAndErasure(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("both", `"channels": ["in_app", "webhook"]`)
		hook := n.webhook("a", "")
		hook.replies.add(reply{status: http.StatusOK})
		job := n.failDuringOutage(hook, func() string { return n.sendMany("both", 20, `, "expires_in": 60`) })

		failed := n.recipients(job, "&outcome=failed")
		n.want("failed recipients", len(failed), 19)
		n.putPreference(failed[0], `{"category": "*", "channel": "*", "enabled": false}`)
		n.call("DELETE", "/users/"+failed[1]+"/notifications", "")
		n.SplitAll()

		n.want("resent on another channel", n.resend(job, `{"channel": "in_app"}`), 0)
		n.want("resent", n.resend(job, "{}"), 18)
		n.advance(time.Minute)
		n.want("resent by a second call", n.resend(job, "{}"), 0)

		var got []string
		for _, r := range hook.requests.all() {
			got = append(got, at(r.json(), "user_id"))
			n.want("the body", r.json()["body"], "x")
		}
		slices.Sort(got)
		n.want("the users who got the webhook", got, failed[2:])
		n.wantStates(failed[0], "in_app delivered", "webhook skipped opted_out")
		n.want("the inbox", n.inbox(failed[2]), "[x]")

		status := n.status(job)
		n.want("the status and the sent webhooks", at(status, "status")+" "+at(status, "deliveries.1.sent"), "completed 18")
	})
}

func TestResendRepeatsUnknownOutcomeOnlyOnRequest(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("text", `"channels": ["sms"]`)
		n.profile("ann", `"phone": "+4930123456"`)
		twilio := n.twilio()
		twilio.replies.add(reply{hang: true})
		job := n.send("text", "ann", "x")
		n.advance(10 * time.Minute)
		n.want("unknown", n.recipients(job, "&outcome=unknown"), "[ann]")

		n.want("resent by default", n.resend(job, "{}"), 0)
		n.want("resent on request", n.resend(job, `{"include_unknown": true}`), 1)
		n.wantStates("ann", "sms sent")
		n.want("requests", twilio.count(), 2)
	})
}

func TestResendSkipsUserWhoGotTheFallback(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("first", `"channels": ["webhook", "in_app"], "route": "first"`)
		n.webhook("a", "").defaultReply.Store(&reply{status: http.StatusBadRequest})
		job := n.send("first", "ann", "x")
		n.advance(time.Hour)

		n.want("resent", n.resend(job, "{}"), 0)
		n.wantStates("ann", "webhook failed refused", "in_app delivered")
	})
}

func TestResendRepeatsFallbackThatFailedWhenOtherChannelHasBounced(t *testing.T) {
	for _, channels := range []string{`["email", "webhook"]`, `["webhook", "email"]`} {
		withMail(t, func(n *node, _ *mailServer) {
			n.template("first", `"route": "first", "channels": `+channels)
			hook := n.webhook("b", "")
			hook.defaultReply.Store(&reply{status: http.StatusBadRequest})
			job := n.send("first", "ann", "x")
			n.advance(time.Minute)
			n.event(job, "ann", "email", "bounced")
			n.advance(time.Minute)

			hook.requests.take()
			hook.defaultReply.Store(nil)
			n.want("resent with the channels "+channels, n.resend(job, "{}"), 1)
			n.want("the body", hook.requests.take().json()["body"], "x")
		})
	}
}

func TestCancellationStopsResentDeliveriesAndFurtherResends(t *testing.T) {
	for _, users := range []int{1, 3} {
		withWebhookTemplate(t, func(n *node) {
			hook := n.webhook("a", "")
			job := n.failDuringOutage(hook, func() string { return n.sendMany("hook", users, `, "expires_in": 60`) })
			for i := range users {
				n.putPreference(fmt.Sprint("u", i), `{"category": "*", "channel": "*", "settings": {"quiet_hours_start": "00:00", "quiet_hours_end": "00:21"}}`)
			}

			n.advance(30 * time.Second)
			n.want("resent", n.resend(job, "{}"), users)
			n.call("POST", "/notifications/"+job+"/cancel", "{}")
			n.advance(time.Hour)
			n.want("requests", hook.count(), 0)
			n.wantError(409, "cancelled", "POST", "/notifications/"+job+"/resend", "{}")
		})
	}
}

func TestTenantCannotListOrResendOtherTenantsRecipients(t *testing.T) {
	withInbox(t, func(n *node) {
		job := n.sendMany("note", 3, "")
		n.settle()

		grants := []access.Grant{{Role: access.Write, Area: Area, Pattern: "note"}, {Role: access.Write, Area: Area, Pattern: "u1"}}
		tenant := n.As(&access.Principal{Name: "key:other", Grants: grants})
		_, page := tenant.REST("GET", "/api/v1/notifications/"+job+"/recipients", "")
		n.want("the recipients", at(page, "recipients.count")+" "+at(page, "recipients.0.user_id"), "1 u1")

		status, _ := tenant.REST("POST", "/api/v1/notifications/"+job+"/resend", "{}")
		n.want("the status of a resend", status, http.StatusForbidden)
	})
}

func TestSmallJobOvertakesBulkSendOfSamePriority(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 10, "time_window": 1, "burst_capacity": 10}`)
		hook := n.webhook("a", "slow")
		n.sendMany("hook", 1000, "")
		n.advance(5 * time.Second)

		before := hook.count()
		job := n.sendMany("hook", maxExpressUsers, "")
		n.send("hook", "ann", "reset")
		n.advance(1500 * time.Millisecond)
		n.wantStates("ann", pb.Webhook+" sent")
		n.want("the small job", n.status(job)["status"], statusCompleted)

		n.advance(3 * time.Second)
		n.want("the bulk send continues", hook.count()-before > 30, true)
	})
}
