package notifications

import (
	"net"
	"strings"
	"testing"
	"time"

	"github.com/emersion/go-smtp"
)

// withMail runs test on a node that has an SMTP relay, the template "mail", and the user ann with an e-mail address.
func withMail(t *testing.T, test func(n *node, relay *mailServer)) {
	withNode(t, func(n *node) {
		relay := n.smtp("a")
		n.template("mail", `"category": "offers", "channels": ["email"]`)
		n.profile("ann", `"email": "ann@example.com"`)
		test(n, relay)
	})
}

func TestMailIsDeliveredAndJobCompletes(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.profile("ann", `"email": "ann@bücher.example"`)
		job := n.send("mail", "ann", "Grüße\n.\nEnd")
		n.settle()
		n.want("the mail", partsOf(relay.mails.take()), "[T Grüße\r\n.\r\nEnd]")
		n.want("login and recipient", []any{relay.logins.all(), relay.recipients.all()}, "[[shop:password] [ann@xn--bcher-kva.example]]")
		n.want("status", at(n.status(job), "status")+" "+at(n.status(job), "deliveries.0.sent"), "completed 1")
	})
}

func TestMailIsRetriedWithSameMessageIDIfResponseIsLost(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		second := n.smtp("b")
		relay.onData.add(net.Conn.Close)
		n.send("mail", "ann", "x")
		n.advance(time.Hour)

		mails := append(relay.mails.all(), second.mails.all()...)
		if len(mails) != 2 || mails[0].Header.Get("Message-Id") != mails[1].Header.Get("Message-Id") {
			n.t.Fatalf("got %d mails, want two with the same Message-ID", len(mails))
		}

		n.wantStates("ann", "email sent")
	})
}

func TestMailEndsAsUnknownIfRelayNeverResponds(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		for range 20 {
			relay.onData.add(net.Conn.Close)
		}

		n.send("mail", "ann", "x")
		n.advance(time.Hour)
		n.want("mails", len(relay.mails.all()), 5)
		n.wantStates("ann", "email unknown no_answer")
	})
}

func TestMailIsNotResentIfRelayDisconnectsAfterAccepting(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		relay.closesAfterEachMail.Store(true)
		n.send("mail", "ann", "1")
		n.settle()
		n.send("mail", "ann", "2") // tries to reuse the connection that the relay has closed
		n.settle()
		n.wantStates("ann", "email sent", "email sent")
		n.advance(time.Hour)
		n.want("mails", len(relay.mails.all()), 2)
	})
}

func TestUnsubscribeLinkRequiresPOST(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.template("reset", `"category": "offers", "channels": ["email"], "mandatory": true`)
		n.putPreference("ann", `{"category": "offers", "channel": "email", "settings": {"frequency_cap": 9}}`)
		n.send("mail", "ann", "1")
		n.settle()

		header := relay.mails.take().Header
		link := strings.Trim(header.Get("List-Unsubscribe"), "<>")
		n.want("List-Unsubscribe-Post", header.Get("List-Unsubscribe-Post"), "List-Unsubscribe=One-Click")

		for range 100 {
			n.want("the status of a GET", n.publicRequest("GET", link, "").Code, 200)
		}

		n.want("a changed link", n.publicRequest("POST", strings.Replace(link, "hft_", "hft_A", 1), "").Code, 403)
		n.send("mail", "ann", "2")
		n.settle()

		for range 2 {
			n.want("the status of a POST", n.publicRequest("POST", link, "List-Unsubscribe=One-Click").Code, 200)
		}

		n.send("mail", "ann", "3")
		n.send("reset", "ann", "4")
		n.settle()
		n.wantStates("ann", "email sent", "email sent", "email skipped opted_out", "email sent")
		n.want("List-Unsubscribe of a mandatory mail", relay.mails.all()[1].Header["List-Unsubscribe"], "[]")
		n.want("the cap", at(n.call("GET", "/users/ann/preferences", ""), "preferences.0.channels.0.settings.frequency_cap"), 9)
	})
}

func TestVariablesAreEscapedOnlyInHTMLAndCannotAddHeaders(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.call("PUT", "/templates/mail", `{"channels": ["email"], "content": [{"title": "{{.text}}", "body": "{{.text}}", "html": "<p>{{.text}}</p>"}]}`)
		n.send("mail", "ann", "C&A")
		n.settle()
		n.want("the mail", partsOf(relay.mails.take()), "[C&A C&A <p>C&amp;A</p>]")

		for _, title := range []string{"=?UTF-8?B?eA==?=", strings.Repeat("x", 1000), strings.Repeat("ü€ ", 200) + "!"} {
			n.send("mail", "ann", title)
			n.settle()
			n.want("the subject", partsOf(relay.mails.take())[0], title)
		}

		n.wantError(400, "line break", "POST", "/notifications/send", `{"template_id": "mail", "user_ids": ["ann"], "variables": {"text": "a\r\nBcc: x@y"}}`)
	})
}

func TestSMTPRepliesAreClassified(t *testing.T) {
	const kept = "[]"
	for name, c := range map[string]struct {
		onMail, onRcpt    error
		state, suppressed string
		secondRelayMails  int
	}{
		"no such user":    {nil, smtpError(550, smtp.EnhancedCode{5, 1, 1}, "unknown"), "email failed gone", "[email]", 0},
		"null MX":         {nil, smtpError(556, smtp.EnhancedCode{5, 1, 10}, "no mail"), "email failed gone", "[email]", 0},
		"mailbox full":    {nil, smtpError(552, smtp.EnhancedCode{5, 2, 2}, "full"), "email sent", kept, 1},
		"greylisted":      {nil, smtpError(450, smtp.EnhancedCode{4, 2, 0}, "later"), "email sent", kept, 1},
		"unknown sender":  {nil, smtpError(550, smtp.EnhancedCode{5, 1, 7}, "Sender address rejected"), "email sent", kept, 1},
		"no relaying":     {nil, smtpError(554, smtp.EnhancedCode{5, 7, 1}, "Relay access denied"), "email sent", kept, 1},
		"sender rejected": {smtpError(553, smtp.EnhancedCode{5, 1, 8}, "not yours"), nil, "email sent", kept, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withMail(t, func(n *node, relay *mailServer) {
				second := n.smtp("b")
				relay.onMail.add(c.onMail)
				relay.onRcpt.add(c.onRcpt)
				n.send("mail", "ann", "x")
				n.settleRejection()
				n.wantStates("ann", c.state)
				n.want("mails by the second relay", len(second.mails.all()), c.secondRelayMails)
				n.want("the suppressed channels", n.call("GET", "/users/ann/profile", "")["suppressed"], c.suppressed)
			})
		})
	}
}

func TestHangingRelayDelaysOnlyItsInFlightMails(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		second := n.smtp("b")
		for range 50 {
			relay.onData.add(func(c net.Conn) error {
				_, err := c.Read(make([]byte, 1))
				return err
			})
			n.send("mail", "ann", "x")
		}

		n.advance(10 * time.Second)
		n.want("mails by each relay", []int{len(relay.mails.all()), len(second.mails.all())}, "[20 30]")
		n.advance(9 * time.Minute)
		n.want("mails by the second relay while the first may still respond", len(second.mails.all()), 30)
		n.advance(2 * time.Minute)
		n.want("mails by the second relay in the end", len(second.mails.all()), 50)
	})
}

func TestBounceSuppressesAddressUntilItChanges(t *testing.T) {
	withMail(t, func(n *node, _ *mailServer) {
		job := n.send("mail", "ann", "1")
		n.settle()
		n.event(job, "ann", "email", "bounced")
		n.profile("ann", `"email": "ann@example.com", "language": "de"`)
		n.send("mail", "ann", "2")
		n.settle()
		n.profile("ann", `"email": "new@example.com"`)
		n.event(job, "ann", "email", "bounced") // this job used the old address, so the new one is not suppressed
		n.send("mail", "ann", "3")
		n.settle()
		n.wantStates("ann", "email failed bounced", "email skipped suppressed", "email sent")
	})
}

func TestDigestCombinesNotificationsIntoOneMail(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.call("PUT", "/templates/likes", `{"channels": ["email"], "digest_seconds": 60, "content": [{"title": "{{len .items}}", "body": "{{range .items}}{{.text}}{{end}}"}]}`)
		const repeated = `{"template_id": "likes", "user_ids": ["ann"], "variables": {"text": "a"}}`
		_, first := n.REST("POST", "/api/v1/notifications/send", repeated, "Idempotency-Key", "like-1")
		n.send("likes", "ann", "b")

		_, again := n.REST("POST", "/api/v1/notifications/send", repeated, "Idempotency-Key", "like-1")
		n.want("the response to a repetition", again, first)
		n.advance(59 * time.Second)
		n.want("mails before the digest closes", len(relay.mails.all()), 0)
		n.advance(2 * time.Second)
		n.want("the mail", partsOf(relay.mails.take()), "[2 ab]")
		n.want("further mails", len(relay.mails.all()), 0)
		n.wantStates("ann", "email sent", "email sent")
	})
}

func TestNodeWithStaleCatalogAcceptsLinksAndTickets(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.send("mail", "ann", "1")
		n.settle()
		link := strings.Trim(relay.mails.take().Header.Get("List-Unsubscribe"), "<>")
		ticket := n.call("POST", "/users/ann/inbox/ticket", "{}")["ticket"].(string)
		n.ClearCatalogCaches()
		n.want("the status of the link", n.publicRequest("POST", link, "List-Unsubscribe=One-Click").Code, 200)
		n.ClearCatalogCaches()
		n.want("the status of the inbox", n.publicRequest("GET", "/api/v1/users/ann/inbox?ticket="+ticket, "").Code, 200)
	})
}
