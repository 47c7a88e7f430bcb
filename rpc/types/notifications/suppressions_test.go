package notifications

import (
	"strings"
	"testing"
	"time"

	"github.com/emersion/go-smtp"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// suppressions returns the entries that a query string selects, each as "ADDRESS CHANNEL REASON SCOPE".
func (n *node) suppressions(query string) (entries []string) {
	n.t.Helper()
	for _, e := range n.call("GET", "/notification-suppressions?"+query, "")["suppressions"].([]any) {
		entries = append(entries, strings.Join([]string{at(e, "address"), at(e, "channel"), at(e, "reason"), at(e, "scope")}, " "))
	}
	return entries
}

func (n *node) suppress(fields string) {
	n.t.Helper()
	n.call("POST", "/notification-suppressions", `{"suppressions": [{%s}]}`, fields)
}

// sendAndSettle sends to each user in turn, and waits long enough for a provider's permanent error to be confirmed.
func (n *node) sendAndSettle(template string, users ...string) {
	n.t.Helper()
	for _, user := range users {
		n.send(template, user, "x")
		n.advance(time.Minute)
	}
}

func TestSuppressionHoldsForEverySpellingAndUserAndOutlivesErasure(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		relay.onRcpt.add(smtpError(550, smtp.EnhancedCode{5, 1, 1}, "unknown"))
		n.sendAndSettle("mail", "ann")
		n.want("the address", n.call("GET", "/users/ann/profile", "")["email"], "ann@example.com")
		n.call("DELETE", "/users/ann/notifications", "")

		n.profile("bob", `"email": "Ann@EXAMPLE.com"`)
		n.sendAndSettle("mail", "bob")
		n.want("the list", n.suppressions(""), "[ann@example.com email gone *]")
		n.want("the preview", at(n.call("POST", "/notifications/preview", `{"template_id": "mail", "user_id": "bob", "variables": {"text": "x"}}`), "deliveries.0.skipped"), "suppressed")

		n.call("POST", "/notification-suppressions/lift", `{"address": "ANN@example.com"}`)
		n.sendAndSettle("mail", "bob")
		n.wantStates("bob", "email skipped suppressed", "email sent")
	})
}

func TestComplaintDoesNotBlockMandatoryMailButBounceDoes(t *testing.T) {
	withMail(t, func(n *node, _ *mailServer) {
		n.template("reset", `"channels": ["email"], "mandatory": true`)
		n.call("POST", "/notifications/bounces", `{"type": "complained", "address": "ann@example.com"}`)
		n.sendAndSettle("mail", "ann")
		n.sendAndSettle("reset", "ann")

		n.call("POST", "/notifications/bounces", `{"type": "bounced", "address": "ann@example.com"}`)
		n.call("POST", "/notifications/bounces", `{"type": "complained", "address": "ann@example.com"}`)
		n.sendAndSettle("reset", "ann")
		n.wantStates("ann", "email skipped suppressed", "email sent", "email skipped suppressed")
	})
}

func TestMessageIDHasSenderDomainAndLeadsToItsDelivery(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.sendAndSettle("mail", "ann")
		id := relay.mails.take().Header.Get("Message-Id")
		n.want("the logged id", at(n.call("GET", "/users/ann/notifications", ""), "notifications.0.deliveries.0.message_id"), id)
		n.want("the domain of "+id+" is a placeholder", strings.HasSuffix(id, ".invalid>"), false)

		n.profile("ann", `"email": "new@example.com"`)
		n.call("POST", "/notifications/bounces", `{"type": "bounced", "message_id": %q}`, id)
		n.wantStates("ann", "email failed bounced")

		n.wantError(404, "report the address", "POST", "/notifications/bounces", `{"type": "bounced", "message_id": "<1@example.com>"}`)
		n.call("POST", "/notifications/bounces", `{"type": "bounced", "message_id": "<1@example.com>", "address": "bob@example.com"}`)
		n.want("the list", n.suppressions(""), "[ann@example.com email bounced * bob@example.com email bounced *]")
	})
}

func TestSTOPBlocksTextsButNotCallsUntilLifted(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.template("text", `"channels": ["sms"], "mandatory": true`)
		n.template("call", `"channels": ["voice"]`)
		twilio.replies.add(reply{status: 400, body: `{"code": 21610}`})
		n.sendAndSettle("text", "ann", "ann")
		n.sendAndSettle("call", "ann")

		phone := at(n.call("GET", "/users/ann/profile", ""), "phone")
		n.want("the list", n.suppressions("user_id=ann"), "["+phone+" sms stopped *]")

		n.call("POST", "/notification-suppressions/lift", `{"address": %q}`, phone)
		n.sendAndSettle("text", "ann")
		n.wantStates("ann", "sms failed gone", "sms skipped suppressed", "voice sent", "sms sent")
	})
}

func TestDeadTokenIsSuppressedUntilItIsRegisteredAgainOrDeleted(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		n.template("push", `"channels": ["push"]`)
		n.device("ann", "phone", "ios", "ab12")
		dead := reply{status: 410, body: `{"reason": "Unregistered"}`}

		apple.replies.add(dead)
		n.sendAndSettle("push", "ann", "ann")
		n.device("ann", "phone", "ios", "AB12")
		n.sendAndSettle("push", "ann")
		n.wantStates("ann", "push failed gone", "push skipped suppressed", "push sent")

		apple.replies.add(dead)
		n.sendAndSettle("push", "ann")
		n.device("ann", "tablet", "ios", "cd34")
		n.sendAndSettle("push", "ann")
		n.want("requests, of which the last is only for the tablet", apple.count(), 4)

		n.call("DELETE", "/users/ann/devices/phone", "")
		n.want("the list", n.suppressions(""), "[]")
	})
}

func TestSuppressionAppliesOnlyWithinItsScope(t *testing.T) {
	withMail(t, func(n *node, _ *mailServer) {
		n.profile("shop-ann", `"email": "ann@example.com"`)
		n.suppress(`"address": "ann@example.com", "scope": "shop-*"`)
		n.sendAndSettle("mail", "ann", "shop-ann")
		n.wantStates("ann", "email sent")
		n.wantStates("shop-ann", "email skipped suppressed")

		n.suppress(`"address": "ann@example.com", "scope": "ann"`)
		n.call("DELETE", "/users/ann/notifications", "")
		n.want("the list after an erasure", n.suppressions(""), "[ann@example.com email manual shop-*]")
	})
}

func TestTenantsOwnTheEntriesOfTheirMailsAndNoOthers(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		tenant := func(pattern string) pb.NotificationsClient {
			return pb.NewNotificationsClient(n.As(&access.Principal{Name: pattern, Grants: []access.Grant{{Role: access.Write, Area: Area, Pattern: pattern}}}).Conn)
		}
		ctx := n.t.Context()
		shop := tenant("shop-*")
		blog := tenant("blog-*")

		n.call("PUT", "/templates/shop-mail", `{"channels": ["email"], "content": [{"title": "T", "body": "B"}]}`)
		n.profile("shop-ann", `"email": "ann@example.com"`)
		_, err := shop.Send(ctx, &pb.SendRequest{TemplateId: "shop-mail", UserIds: []string{"shop-ann"}})
		n.want("the error of the send", err, nil)
		n.settle()

		id := relay.mails.take().Header.Get("Message-Id")
		_, err = blog.ReportBounce(ctx, &pb.BounceReport{Type: "complained", MessageId: id})
		n.want("another tenant's report fails", err != nil, true)
		n.call("POST", "/notifications/bounces", `{"type": "complained", "message_id": %q}`, id)

		_, err = blog.LiftSuppression(ctx, &pb.LiftSuppressionRequest{Address: "ann@example.com"})
		n.want("another tenant's lift fails", err != nil, true)
		_, err = blog.ImportSuppressions(ctx, &pb.ImportSuppressionsRequest{Scope: "*", Suppressions: []*pb.Suppression{{Address: "bob@example.com"}}})
		n.want("an import for all users fails", err != nil, true)
		n.want("the list", n.suppressions(""), "[ann@example.com email complained shop-*]")

		for _, req := range []*pb.ListSuppressionsRequest{{}, {Address: "ann@example.com"}} {
			own, _ := shop.ListSuppressions(ctx, req)
			other, _ := blog.ListSuppressions(ctx, req)
			n.want("entries that each tenant sees", []int{len(own.GetSuppressions()), len(other.GetSuppressions())}, "[1 0]")
		}
	})
}

func TestSuppressionStopsRetries(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		relay.onRcpt.add(smtpError(450, smtp.EnhancedCode{4, 2, 0}, "later"))
		n.send("mail", "ann", "x")
		n.settle()
		n.suppress(`"address": "ann@example.com"`)
		n.advance(time.Hour)
		n.wantStates("ann", "email skipped suppressed")
	})
}

func TestProfileMayRepeatSuppressionsButNotAddThem(t *testing.T) {
	withMail(t, func(n *node, _ *mailServer) {
		n.wantError(400, "suppression list", "PUT", "/users/ann/profile", `{"email": "ann@example.com", "suppressed": ["email"]}`)

		n.suppress(`"address": "ann@example.com"`)
		for _, address := range []string{"ann@example.com", "new@example.com"} {
			n.profile("ann", `"email": "`+address+`", "suppressed": ["email"]`)
			n.sendAndSettle("mail", "ann")
		}
		n.wantStates("ann", "email skipped suppressed", "email sent")
	})
}

func TestSuppressionInProfileStillHoldsAndCanBeListedAndLifted(t *testing.T) {
	withMail(t, func(n *node, _ *mailServer) {
		job, _ := parseJobID(n.send("mail", "ann", "x"))
		n.settle()

		// This is the command that a node without a suppression list sends.
		receipt := &state.Receipt{User: "ann", Id: job, Channel: pb.Email, Type: state.Receipt_BOUNCED}
		if _, err := shards.Do[state.Suppression](n.t.Context(), n.Cluster, machine.OpReceipt, receipt); err != nil {
			n.t.Fatal(err)
		}

		n.profile("ann", `"email": "ann@Example.com"`)
		n.sendAndSettle("mail", "ann")
		n.want("the list", n.suppressions("user_id=ann"), "[ann@example.com email legacy ann]")

		n.call("POST", "/notification-suppressions/lift", `{"user_id": "ann"}`)
		n.sendAndSettle("mail", "ann")
		n.wantStates("ann", "email failed bounced", "email skipped suppressed", "email sent")
	})
}

func TestErasingAnIDThatLooksLikeAPatternKeepsTheList(t *testing.T) {
	withNode(t, func(n *node) {
		n.suppress(`"address": "ann@example.com"`)
		n.suppress(`"address": "bob@example.com", "scope": "shop-*"`)
		for _, id := range []string{"*", "shop-*"} {
			n.want("the error of the erasure", n.service.UserData.Erase(n.t.Context(), serve.User{ID: id}), nil)
		}
		n.want("the number of entries", len(n.suppressions("")), 2)
	})
}

func TestRegistrationNeverLiftsWhatAPersonHasSuppressed(t *testing.T) {
	withNode(t, func(n *node) {
		for _, reasons := range [][]string{{"gone", "manual"}, {"manual", "gone"}, {"gone", "unsubscribed"}, {"unsubscribed", "gone"}} {
			for _, reason := range reasons {
				n.suppress(`"address": "ab12", "channel": "push", "reason": "` + reason + `"`)
			}

			n.device("ann", "phone", "ios", "ab12")
			n.want("entries after "+strings.Join(reasons, " and "), len(n.suppressions("user_id=ann")), 1)
			n.call("POST", "/notification-suppressions/lift", `{"user_id": "ann"}`)
		}
	})
}
