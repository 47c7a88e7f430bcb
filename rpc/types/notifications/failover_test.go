package notifications

import (
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/emersion/go-smtp"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// withWebhookTemplate runs test on a node that has the webhook template "hook" and no provider.
func withWebhookTemplate(t *testing.T, test func(n *node)) {
	withNode(t, func(n *node) {
		n.template("hook", `"channels": ["webhook"]`)
		test(n)
	})
}

// sendMany sends one job to count users and returns its id. fields is empty, or additional JSON members with a leading comma.
func (n *node) sendMany(template string, count int, fields string) string {
	users := make([]string, count)
	for i := range users {
		users[i] = fmt.Sprint("u", i)
	}
	return n.call("POST", "/notifications/send", `{"template_id": %q, "user_ids": %s, "variables": {"text": "x"}%s}`, template, jsonOf(users), fields)["job_id"].(string)
}

func TestNotificationExpiresDuringProviderOutage(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		hook := n.webhook("a", "")
		hook.defaultReply.Store(&reply{status: 503})
		n.send("hook", "ann", "code", `"expires_in": 300`)
		n.send("hook", "bob", "news")
		n.advance(301 * time.Second)
		n.wantStates("ann", "webhook failed expired")
		n.want("the delivery status", at(n.call("GET", "/notification-providers", ""), "providers.0.delivery.error"), "the receiver responded with status 503")
		n.advance(299 * time.Second)
		hook.defaultReply.Store(nil)

		failed := hook.count()
		n.advance(10 * time.Minute)
		n.want("what arrives after the outage", []any{hook.count() - failed, hook.requests.all()[failed].json()["body"]}, "[1 news]")
	})
}

func TestFailingProviderOpensBreakerAndFailsOver(t *testing.T) {
	for resp, tries := range map[reply]int{{status: 500}: 5, {status: 401}: 1, {status: 429, retryAfter: "60"}: 1} {
		withWebhookTemplate(t, func(n *node) {
			first := n.webhook("a", "")
			second := n.webhook("b", "")
			n.settle()
			first.defaultReply.Store(&resp)

			for _, user := range numberedUsers(0, 10) {
				n.send("hook", user, "x")
				n.advance(50 * time.Millisecond)
			}

			n.want(fmt.Sprint("requests after status ", resp.status), []int{first.count(), second.count()}, []int{tries, 10})
			first.defaultReply.Store(nil)
			n.advance(time.Minute)
			n.send("hook", "ann", "x")
			n.settle()
			n.want("requests to the first provider after the backoff", first.count(), tries+1)
		})
	}
}

func TestReplacingProviderKeepsPendingDeliveries(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.webhook("a", "").defaultReply.Store(&reply{status: 503})
		job := n.sendMany("hook", 300, "")
		n.advance(10 * time.Second)
		n.call("DELETE", "/notification-providers/a", "")
		n.advance(time.Minute)

		next := n.webhook("b", "")
		n.advance(5 * time.Minute)
		n.want("requests and status", []any{next.count(), at(n.status(job), "deliveries.0.sent")}, "[300 300]")
	})
}

func TestDeletingRatePolicyWarnsAboutItsProvider(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 10, "time_window": 1}`)
		n.webhook("a", "slow")
		n.want("warning", at(n.call("DELETE", "/policies/slow", ""), "warnings.0"),
			`policy slow is deleted, which stops its users until you undo that or change their rate_policy: provider "a"`)
	})
}

func TestProviderRateLimitIsEnforcedAndPrioritizesUrgentMessages(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.wantError(400, "rate_policy", "PUT", "/notification-providers/a", `{"kind": "webhook", "url": "http://a/", "rate_policy": "slow"}`)
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 10, "time_window": 1, "burst_capacity": 10}`)
		hook := n.webhook("a", "slow")
		job := n.sendMany("hook", 1000, "")
		n.advance(10 * time.Second)
		if got := hook.count(); got < 90 || got > 110 {
			n.t.Errorf("got %d requests in ten seconds, want about 100", got)
		}
		n.send("hook", "ann", "urgent", `"priority": 5`)
		n.advance(300 * time.Millisecond)
		n.wantStates("ann", "webhook sent")

		n.call("POST", "/notifications/"+job+"/cancel", "{}")
		synctest.Wait()
		before := hook.count()
		n.advance(time.Minute)
		n.want("requests after the cancellation, and pending deliveries", []any{hook.count() - before, at(n.status(job), "deliveries.0.pending")}, "[0 0]")
	})
}

func TestRateLimitedProviderOverflowsToNextProvider(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 5, "time_window": 3600, "burst_capacity": 5}`)
		first := n.webhook("a", "slow")
		second := n.webhook("b", "")
		n.sendMany("hook", 100, "")
		n.advance(2 * time.Second)
		n.want("requests", []int{first.count(), second.count()}, "[5 95]")
	})
}

func TestRetryDoesNotWaitForRateLimitedProvider(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 1, "time_window": 3600, "burst_capacity": 1}`)
		first := n.webhook("a", "slow")
		second := n.webhook("b", "")
		n.send("hook", "ann", "takes the only token")
		n.settle()
		second.defaultReply.Store(&reply{status: 503})
		n.send("hook", "bob", "x")
		n.advance(2 * time.Second)
		n.want("requests while the second provider fails", []int{first.count(), second.count()}, "[1 2]")
		second.defaultReply.Store(nil)
		n.advance(3 * time.Second)
		n.wantStates("bob", "webhook sent")
	})
}

func TestMessageIsSentOnceIfBeginStepResponseIsLost(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.template("sms", `"channels": ["sms"]`)
		n.send("sms", "ann", "x", `"scheduled_at": "2000-01-01T00:00:10Z"`)
		n.settle()
		n.ShardForKey("ann").FailNext(servetest.ResponseLost)
		n.advance(time.Minute)
		n.wantStates("ann", "sms sent")
		n.want("requests", twilio.count(), 1)
	})
}

func TestProviderSecretSurvivesUpdateAndIsNotListed(t *testing.T) {
	withNode(t, func(n *node) {
		n.smtp("a")
		n.provider("a", &pb.Provider{Kind: "smtp", Url: "smtp://shop@a:25?tls=off", From: "other@example.com"})
		n.wantError(400, "or neither", "PUT", "/notification-providers/a", `{"kind": "smtp", "url": "smtp://shop@evil:25", "from": "a@example.com"}`)

		n.wantError(400, "put it into secret", "PUT", "/notification-providers/b", `{"kind": "smtp", "url": "smtp://u:p@b", "from": "a@example.com"}`)
		if list := fmt.Sprint(n.call("GET", "/notification-providers", "")); strings.Contains(list, "password") || !strings.Contains(list, "other@") {
			n.t.Errorf("got the providers %s, want the new sender and no password", list)
		}
	})
}

func TestShortTTLMessageProbesOpenBreaker(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		hook := n.webhook("a", "")
		hook.defaultReply.Store(&reply{status: 503})
		n.sendMany("hook", 20, "")

		for range 200 { // keep failing until the circuit breaker reaches its maximum open time, one minute
			n.send("hook", "bob", "x", `"expires_in": 1`)
			n.advance(time.Second)
		}

		for user := range 6 { // send at different offsets within that minute
			hook.defaultReply.Store(&reply{status: 503})
			n.send("hook", fmt.Sprint("late", user), "code", `"expires_in": 20`)
			n.advance(7 * time.Second)
			hook.defaultReply.Store(nil)
			n.advance(13 * time.Second)
			n.wantStates(fmt.Sprint("late", user), "webhook sent")
		}
	})
}

func TestPutProviderResetsBreaker(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.webhook("a", "").replies.add(reply{status: 429, retryAfter: "3600"})
		n.send("hook", "ann", "x")
		n.settle()
		n.provider("a", &pb.Provider{Kind: "webhook", Url: "http://a/hook"})
		n.send("hook", "bob", "x")
		n.settle()
		n.wantStates("bob", "webhook sent")
	})
}

func TestWebhookForbiddenStatusDoesNotOpenBreaker(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.webhook("a", "").replies.add(reply{status: 403})
		for _, user := range []string{"ann", "bob"} {
			n.send("hook", user, "x")
			n.settleRejection()
		}

		n.wantStates("ann", "webhook failed refused")
		n.wantStates("bob", "webhook sent")
	})
}

func TestMailFailsOverIfRelayQuotaIsExceeded(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("mail", `"channels": ["email"]`)
		n.profile("ann", `"email": "ann@example.com"`)
		first, _ := n.smtp("a"), n.smtp("b")
		first.onData.add(func(net.Conn) error { return smtpError(550, smtp.EnhancedCode{5, 4, 5}, "too many today") })
		n.send("mail", "ann", "x")
		n.settle()
		n.want("the provider", at(n.call("GET", "/users/ann/notifications", ""), "notifications.0.deliveries.0.provider"), "b")
		n.wantStates("ann", "email sent")
	})
}

func TestRouteFirstFallsBackBeforeExpiry(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("code", `"channels": ["webhook", "in_app"], "route": "first"`)
		hook := n.webhook("a", "")
		n.putPreference("ann", `{"category": "*", "channel": "webhook", "settings": {"quiet_hours_start": "22:00", "quiet_hours_end": "07:00"}}`)
		n.send("code", "ann", "quiet", `"expires_in": 600`)
		n.settle()
		n.want("the inbox of a user with quiet hours", n.inbox("ann"), "[quiet]")

		hook.replies.add(reply{status: 429, retryAfter: "400"})
		n.send("code", "bob", "busy", `"expires_in": 600`)
		n.advance(time.Minute)
		n.wantStates("bob", "webhook pending retry", "in_app pending earlier_channel")
		n.advance(5 * time.Minute)
		n.wantStates("bob", "webhook skipped not_needed", "in_app delivered")
	})
}

func TestVoiceCallIsMadeIfNumberCannotReceiveSMS(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.template("alarm", `"channels": ["sms", "voice"], "priority": 5`)
		twilio.replies.add(reply{status: 400, body: `{"code": 21614}`})
		n.send("alarm", "ann", "x")
		n.settleRejection()
		n.wantStates("ann", "sms failed gone", "voice sent")
	})
}

func TestTTLCountsFromScheduledAtInPast(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.webhook("a", "").defaultReply.Store(&reply{status: 503})
		n.advance(time.Minute)
		n.wantError(400, "already expired", "POST", "/notifications/send",
			`{"template_id": "hook", "user_ids": ["ann"], "variables": {"text": "x"}, "scheduled_at": "2000-01-01T00:00:00Z", "expires_in": 30}`)
		n.send("hook", "ann", "x", `"scheduled_at": "2000-01-01T00:00:00Z", "expires_in": 90`)
		n.advance(31 * time.Second)
		n.wantStates("ann", "webhook failed expired")
	})
}

func TestHealthReportsRejectedProviderCredentials(t *testing.T) {
	withWebhookTemplate(t, func(n *node) {
		n.webhook("a", "").replies.add(reply{status: 401})
		n.send("hook", "ann", "x")
		n.settle()
		if found := fmt.Sprint(n.service.HealthIssues()); !strings.Contains(found, `"a" rejects its credentials`) {
			n.t.Errorf("got the health issues %s, want one about the credentials", found)
		}

		n.advance(time.Minute)
		n.want("the health issues after a success", n.service.HealthIssues(), "[]")
	})
}
