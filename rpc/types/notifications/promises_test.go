package notifications

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// digestTemplate stores the template "likes", whose body is the concatenated texts of its items. fields are additional JSON members.
func (n *node) digestTemplate(fields string) {
	n.t.Helper()
	n.call("PUT", "/templates/likes", `{"content": [{"body": "{{range .items}}{{.text}}{{end}}"}], %s}`, fields)
}

func TestCancellingCompletedJobPreventsFallbackAfterBounce(t *testing.T) {
	for _, users := range []string{`["ann"]`, `["ann", "bob"]`} {
		withMail(t, func(n *node, _ *mailServer) {
			n.template("t", `"channels": ["email", "in_app"], "route": "first"`)
			job := at(n.call("POST", "/notifications/send", `{"template_id": "t", "user_ids": %s, "variables": {"text": "x"}}`, users), "job_id")
			n.settle()
			n.want("the status", n.status(job)["status"], "completed")

			n.call("POST", "/notifications/"+job+"/cancel", "{}")
			n.event(job, "ann", "email", "bounced")
			n.settle()
			n.want("the inbox after a send to "+users, n.inbox("ann"), "[]")
		})
	}
}

func TestPreferenceUpdateKeepsAbsentFields(t *testing.T) {
	withInbox(t, func(n *node) {
		for _, step := range []struct{ fields, want string }{
			{`, "enabled": false`, "false 0"},
			{`, "settings": {"frequency_cap": 3}`, "false 3"},
			{`, "enabled": true`, "true 3"},
			{`, "enabled": false`, "false 3"},
			{`, "settings": {"frequency_cap": 0}`, "false 0"},
			{``, "<nil> <nil>"},
			{`, "settings": {}`, "<nil> <nil>"},
		} {
			n.putPreference("ann", `{"category": "news", "channel": "in_app"`+step.fields+`}`)
			stored := n.call("GET", "/users/ann/preferences", "")
			got := at(stored, "preferences.0.channels.0.enabled") + " " + at(stored, "preferences.0.channels.0.settings.frequency_cap")
			n.want("enabled and the cap after {"+step.fields+"}", got, step.want)
		}
	})
}

func TestCapHoldsAcrossHundredsOfCategories(t *testing.T) {
	const categories = 210
	withInbox(t, func(n *node) {
		n.putPreference("ann", `{"category": "news", "channel": "*", "settings": {"frequency_cap": 1}}`)
		n.putPreference("bob", fmt.Sprintf(`{"category": "*", "channel": "*", "settings": {"frequency_cap": %d}}`, categories))
		n.send("note", "ann", "first")
		n.settle()

		for i := range categories {
			n.template("other", fmt.Sprintf(`"category": "project-%d", "channels": ["in_app"]`, i))
			n.send("other", "ann", "x")
			n.send("other", "bob", "x")
		}
		n.settle()

		for _, user := range []string{"ann", "bob"} {
			n.send("note", user, "too many")
			n.settle()
			n.want("whether the cap of "+user+" was exceeded", slices.Contains(n.inbox(user), "too many"), false)
		}
	})
}

func TestRetryCountsTowardCapFromItsLatestAttempt(t *testing.T) {
	withNode(t, func(n *node) {
		hook := n.webhook("a", "")
		n.template("t", `"channels": ["webhook"]`)
		n.putPreference("ann", `{"category": "*", "channel": "*", "settings": {"frequency_cap": 1}}`)
		hook.replies.add(reply{hang: true})
		hook.replies.add(reply{status: 429, retryAfter: "3000"})

		n.send("t", "ann", "arrives after an hour")
		n.advance(24*time.Hour + 10*time.Minute)
		n.send("t", "ann", "x")
		n.settle()
		n.wantStates("ann", "webhook sent", "webhook skipped capped")
	})
}

func TestPushToOneDeviceEndsTheRouteAndStillReachesTheOther(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		n.fcm()
		n.template("t", `"channels": ["push", "in_app"], "route": "first"`)
		n.device("ann", "tablet", "android", "android-token")
		n.device("ann", "phone", "ios", "ios-token")
		apple.defaultReply.Store(&reply{status: 503})

		n.send("t", "ann", "x", `"expires_in": 3600`)
		n.advance(40 * time.Minute)
		n.wantStates("ann", "push pending "+at(n.call("GET", "/users/ann/notifications", ""), "notifications.0.deliveries.0.reason"), "in_app skipped not_needed")

		apple.defaultReply.Store(nil)
		failed := apple.count()
		n.advance(time.Hour)
		n.want("further requests to APNs", apple.count()-failed, 1)
		n.wantStates("ann", "push sent", "in_app skipped not_needed")
	})
}

func TestDigestFallsBackAsOneMessage(t *testing.T) {
	// With the longer Retry-After, only the oldest members would expire before the retry.
	for _, retryAfter := range []string{"400", "500"} {
		withNode(t, func(n *node) {
			n.webhook("a", "").defaultReply.Store(&reply{status: 429, retryAfter: retryAfter})
			n.digestTemplate(`"channels": ["webhook", "in_app"], "route": "first", "digest_seconds": 200`)
			for _, text := range []string{"a", "b", "c", "d"} {
				n.send("likes", "ann", text, `"expires_in": 700`)
				n.advance(45 * time.Second)
			}

			n.advance(time.Hour)
			n.want("the inbox after Retry-After "+retryAfter, n.inbox("ann"), "[abcd]")
		})
	}
}

func TestDigestsThatCloseDuringQuietHoursBecomeOne(t *testing.T) {
	withNode(t, func(n *node) {
		hook := n.webhook("a", "")
		n.digestTemplate(`"channels": ["in_app", "webhook"], "digest_seconds": 600`)
		n.putPreference("ann", `{"category": "*", "channel": "in_app", "settings": {"quiet_hours_start": "00:00", "quiet_hours_end": "07:00"}}`)
		for _, text := range []string{"a", "b", "c"} {
			n.send("likes", "ann", text)
			n.advance(time.Hour)
		}
		n.want("messages on the channel without quiet hours", hook.count(), 3)

		n.advanceTo("2000-01-01T08:00:00Z")
		n.send("likes", "ann", "d")
		n.advance(time.Hour)
		n.want("the inbox", n.inbox("ann"), "[abc d]")
	})
}

func TestDigestKeySeparatesDigests(t *testing.T) {
	withNode(t, func(n *node) {
		n.digestTemplate(`"channels": ["in_app"], "digest_seconds": 60, "digest_key": "post.id"`)
		const send = `{"template_id": "likes", "user_ids": ["ann"], "variables": {"text": %q, "post": {"id": %s}}}`
		for i, id := range []string{`7`, `"other"`, `"7"`, `"other"`} {
			n.call("POST", "/notifications/send", send, string(rune('a'+i)), id)
			n.advance(time.Second)
		}

		n.advance(time.Minute)
		n.want("the inbox", n.inbox("ann"), "[ac bd]")

		n.wantError(400, `"post.id"`, "POST", "/notifications/send", fmt.Sprintf(send, "x", "null"))
		n.wantError(400, "digest_seconds", "PUT", "/templates/t", `{"channels": ["in_app"], "content": [{"body": "x"}], "digest_key": "id"}`)
	})
}

func TestChangeOfWeightsMovesOnlyTheUsersThatItMust(t *testing.T) {
	withNode(t, func(n *node) {
		variants := func(a, b int) (all string) {
			n.template("t", fmt.Sprintf(`"channels": ["in_app"], "variants": [{"name": "a", "weight": %d}, {"name": "b", "weight": %d}]`, a, b))
			for i := range 100 {
				all += at(n.call("POST", "/notifications/preview", `{"template_id": "t", "user_id": "u%d", "variables": {"text": "x"}}`, i), "variant")
			}
			return all
		}

		even := variants(3, 3)
		n.want("the variants with 50:50", variants(50, 50), even)

		uneven := variants(75, 25)
		for i := range even {
			if even[i] == 'a' && uneven[i] != 'a' {
				n.t.Errorf("user %d left the variant whose share grew", i)
			}
		}
		if count := strings.Count(uneven, "a"); count < 65 || count > 85 {
			n.t.Errorf("got %d of 100 users in a variant with the share 75%%", count)
		}

		n.want("the variants with 3:1", variants(3, 1), uneven)
		n.want("the variants with 1:1", variants(1, 1), even)

		n.send("t", "u1", "x")
		n.want("the variant of a send", at(n.call("GET", "/users/u1/notifications", ""), "notifications.0.variant"), even[1:2])
	})
}

func TestTicketCannotStopMandatoryDelivery(t *testing.T) {
	withNode(t, func(n *node) {
		hook := n.webhook("a", "")
		ticket := func() string { return at(n.call("POST", "/users/ann/inbox/ticket", "{}"), "ticket") }
		report := func(job, channel, kind string) int {
			body := fmt.Sprintf(`{"user_id": "ann", "channel": %q, "type": %q}`, channel, kind)
			return n.publicRequest("POST", "/api/v1/notifications/"+job+"/events", body, "Authorization", "Bearer "+ticket()).Code
		}

		n.template("warning", `"channels": ["in_app", "webhook"], "mandatory": true`)
		hook.replies.add(reply{hang: true})
		job := n.send("warning", "ann", "x")
		n.settle()
		n.want("an acknowledgement", report(job, "", "acknowledged"), 409)
		n.want("a receipt for the attempt in flight", report(job, "webhook", "delivered"), 409)
		n.want("a click in the inbox", report(job, "in_app", "clicked"), 200)

		n.advance(time.Minute)
		n.wantStates("ann", "in_app clicked", "webhook sent")
		n.want("a click after the delivery", report(job, "webhook", "clicked"), 200)

		escalation := n.send("warning", "ann", "x", `"priority": 5`)
		n.settle()
		n.want("an acknowledgement of an escalation", report(escalation, "", "acknowledged"), 200)
	})
}

func TestSendWarnsOrFailsIfItCannotRunAsRequested(t *testing.T) {
	withInbox(t, func(n *node) {
		n.profile("tokyo", `"timezone": "Asia/Tokyo"`)
		n.digestTemplate(`"channels": ["in_app"], "digest_seconds": 60`)
		const send = `{"template_id": %q, "user_ids": [%s], "variables": {"text": "x"}, %s}`
		const escalation = `"priority": 5, "channels": ["in_app", "webhook", "sms"], `

		for _, c := range []struct{ users, fields, warning string }{
			{`"tokyo"`, `"local_time": "2000-01-01T05:00"`, "passed in the recipient's time zone"},
			{`"ann"`, `"local_time": "2000-01-01T05:00", "zone": "Asia/Tokyo"`, "passed in the recipient's time zone"},
			{`"ann", "tokyo"`, `"local_time": "2000-01-01T05:00"`, "passed in some time zones"},
			{`"ann"`, `"local_time": "2000-01-01T05:00"`, "<nil>"},
			{`"ann", "tokyo"`, `"local_time": "2000-01-01T15:00"`, "<nil>"},
			{`"ann"`, escalation + `"expires_in": 120`, "before it escalates to sms"},
			{`"ann"`, escalation + `"expires_in": 150, "scheduled_at": "1999-12-31T23:59:00Z"`, "before it escalates to sms"},
			{`"ann"`, escalation + `"expires_in": 150`, "<nil>"},
		} {
			if got := at(n.call("POST", "/notifications/send", send, "note", c.users, c.fields), "warnings.0"); !strings.Contains(got, c.warning) {
				n.t.Errorf("a send to %s with %s: got the warning %q, want %q", c.users, c.fields, got, c.warning)
			}
		}

		const tooLate = "would expire before it is sent"
		n.wantError(400, tooLate, "POST", "/notifications/send", fmt.Sprintf(send, "note", `"tokyo"`, `"local_time": "2000-01-01T05:00", "expires_in": 3600`))
		n.wantError(400, tooLate, "POST", "/notifications/send", fmt.Sprintf(send, "likes", `"ann"`, `"scheduled_at": "1999-12-31T23:59:00Z", "expires_in": 100`))
	})
}
