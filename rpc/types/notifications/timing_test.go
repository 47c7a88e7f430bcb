package notifications

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// withInbox runs test on a node that has the template "note", which delivers to the in-app inbox.
func withInbox(t *testing.T, test func(n *node)) {
	withNode(t, func(n *node) {
		n.template("note", `"category": "news", "channels": ["in_app"]`)
		test(n)
	})
}

// quietHours returns the JSON of a preference that sets quiet hours for all categories and channels.
func quietHours(from, until string) string {
	return fmt.Sprintf(`{"category": "*", "channel": "*", "settings": {"quiet_hours_start": %q, "quiet_hours_end": %q}}`, from, until)
}

func TestQuietHoursHandleDSTTransitions(t *testing.T) {
	withInbox(t, func(n *node) {
		for _, c := range []struct{ zone, until, at, due string }{
			{"Europe/Berlin", "07:00", "2027-03-27T21:30:00Z", "2027-03-28T05:00:00Z"},
			{"Europe/Berlin", "07:00", "2027-03-27T20:59:00Z", "2027-03-27T20:59:00Z"},
			{"America/New_York", "02:30", "2027-03-14T05:00:00Z", "2027-03-14T07:00:00Z"},
			{"America/New_York", "01:30", "2027-11-07T04:00:00Z", "2027-11-07T06:30:00Z"},
			{"America/New_York", "01:30", "2027-11-07T05:45:00Z", "2027-11-07T06:30:00Z"},
		} {
			n.profile("ann", fmt.Sprintf(`"timezone": %q`, c.zone))
			n.putPreference("ann", quietHours("22:00", c.until))
			preview := n.call("POST", "/notifications/preview", `{"template_id": "note", "user_id": "ann", "variables": {"text": "x"}, "at": %q}`, c.at)
			n.want(fmt.Sprint(c), at(preview, "deliveries.0.due_at"), c.due)
		}
	})
}

func TestNotificationWaitsUntilQuietHoursEnd(t *testing.T) {
	withInbox(t, func(n *node) {
		n.profile("ann", `"timezone": "Europe/Berlin"`)
		n.putPreference("ann", quietHours("22:00", "02:00"))
		n.putPreference("ann", `{"category": "news", "channel": "in_app", "enabled": true}`) // has no quiet hours of its own
		n.send("note", "ann", "x")
		n.advanceTo("2000-01-01T00:59:59Z")
		n.wantStates("ann", "in_app pending quiet_hours")
		n.advance(time.Second)
		n.wantStates("ann", "in_app delivered")
	})
}

func TestDailyJobRunsOnceInRepeatedDSTHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2027, 11, 7, 4, 0, 0, 0, time.UTC)))
		n := startNode(t)
		defer n.Close()

		n.template("note", `"channels": ["in_app"]`)
		job := n.send("note", "ann", "x", `"cron": "30 1 * * *", "zone": "America/New_York"`)
		n.advanceTo("2027-11-07T08:00:00Z")

		inbox := n.call("GET", "/users/ann/inbox", "")
		n.want("the items", at(inbox, "items.count")+" "+at(inbox, "items.0.created_at"), "1 2027-11-07T05:30:00Z")
		n.want("the next run", n.status(job)["next_run_at"], "2027-11-08T06:30:00Z")
	})
}

func TestCronRunsMissedDuringOutageAreCoalesced(t *testing.T) {
	withInbox(t, func(n *node) {
		n.send("note", "ann", "x", `"cron": "@every 10m", "expires_in": 900`)
		n.advance(11 * time.Minute)
		n.DiskFull.Store(true)
		n.advance(time.Hour)
		n.DiskFull.Store(false)
		n.advance(time.Minute)
		n.wantStates("ann", "in_app delivered", "in_app delivered")
	})
}

func TestLocalTimeUsesEachRecipientsZone(t *testing.T) {
	withInbox(t, func(n *node) {
		n.profile("ann", `"timezone": "Asia/Tokyo"`)
		n.profile("bob", `"timezone": "Europe/Berlin"`)
		n.call("POST", "/notifications/send", `{"template_id": "note", "user_ids": ["ann", "bob", "cid"], "variables": {"text": "x"}, "local_time": "2000-01-01T12:00", "expires_in": 60}`)
		n.advanceTo("2000-01-01T13:00:00Z")

		for user, want := range map[string]string{"ann": "03", "bob": "11", "cid": "12"} {
			n.want(user, at(n.call("GET", "/users/"+user+"/inbox", ""), "items.0.created_at")[:19], "2000-01-01T"+want+":00:00")
		}
	})
}

func TestACapCountsTheLast24Hours(t *testing.T) {
	withInbox(t, func(n *node) {
		n.template("other", `"category": "other", "channels": ["in_app"]`)
		n.template("reset", `"channels": ["in_app"], "mandatory": true`)

		send := func(template string) {
			n.send(template, "ann", template)
			n.advance(time.Hour)
		}

		send("note")
		n.putPreference("ann", `{"category": "*", "channel": "in_app", "settings": {"frequency_cap": 2}}`)
		send("reset")
		send("other")
		send("note")
		n.advanceTo("2000-01-02T00:00:01Z")
		send("note")
		send("note")
		const sent, capped = "in_app delivered", "in_app skipped capped"
		n.wantStates("ann", sent, sent, sent, capped, sent, capped)
	})
}

func TestDigestMembersExpireAndCancelIndependently(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/templates/likes", `{"channels": ["in_app"], "digest_seconds": 60, "content": [{"body": "{{range .items}}{{.text}}{{end}}"}]}`)
		n.putPreference("ann", quietHours("00:00", "01:00"))
		cancelled := n.send("likes", "ann", "a")
		n.send("likes", "ann", "b", `"expires_in": 120`)
		n.send("likes", "ann", "c")
		n.send("likes", "ann", "d")
		n.call("POST", "/notifications/"+cancelled+"/cancel", "{}")
		n.advance(time.Hour + time.Second)
		n.want("the inbox", n.inbox("ann"), "[cd]")
		n.call("POST", "/users/ann/inbox/read", `{"all": true}`)
		n.wantStates("ann", "in_app skipped cancelled", "in_app failed expired", "in_app read", "in_app read")
	})
}

func TestLargeDigestIsSplitWithoutLosingItems(t *testing.T) {
	for size, messages := range map[int]int{1: 2, 1000: 3} {
		withNode(t, func(n *node) {
			n.call("PUT", "/templates/likes", `{"channels": ["in_app"], "digest_seconds": 60, "content": [{"body": "{{range .items}}{{.text}}{{end}}"}]}`)
			for range 150 {
				n.send("likes", "ann", strings.Repeat("x", size))
			}

			n.advance(61 * time.Second)
			inbox := n.inbox("ann")
			n.want("messages and their size", []int{len(inbox), len(strings.Join(inbox, ""))}, []int{messages, 150 * size})
		})
	}
}

func TestOptOutAndCancelStopScheduledDeliveries(t *testing.T) {
	withInbox(t, func(n *node) {
		const later = `"scheduled_at": "2000-01-01T00:01:00Z"`
		job := n.send("note", "ann", "x", later)
		n.send("note", "bob", "x", later)
		n.want("status", n.status(job)["status"], "pending")
		n.want("status after a cancellation", n.call("POST", "/notifications/"+job+"/cancel", "{}")["status"], "cancelled")
		n.putPreference("bob", `{"category": "news", "channel": "*", "enabled": false}`)
		n.advance(2 * time.Minute)
		n.wantStates("ann", "in_app skipped cancelled")
		n.wantStates("bob", "in_app skipped opted_out")
	})
}
