package notifications

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// shipped is content with a field for every channel.
const shipped = `{
	"title": "Shipped", "body": "Order {{.text}} is on its way.", "sms": "{{.text}} shipped",
	"link": "https://shop.example/orders/{{.text}}", "data": [{"name": "order", "value": "{{.text}}"}],
	"push": {"title": "T", "body": "On its way", "image": "https://shop.example/{{.text}}.png", "sound": "bell.caf", "badge": "{{len .text}}"},
	"email": {"from": "Versand Süd <ship@example.com>", "reply_to": "order-{{.text}}@example.com", "headers": [{"name": "X-Order", "value": "{{.text}}"}]}}`

func TestPushContentIsInEachServicesNativeFields(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		google := n.fcm()
		n.device("ann", "phone", "ios", "ab12")
		n.device("ann", "tablet", "android", "token")
		n.call("PUT", "/templates/t", `{"channels": ["push"], "content": [%s]}`, shipped)
		job := n.send("t", "ann", "A1")
		n.settle()

		const link, image = "https://shop.example/orders/A1", "https://shop.example/A1.png"
		n.want("the payload for APNs", apple.requests.take().json(), object{
			"aps":    object{"alert": object{"title": "T", "body": "On its way"}, "sound": "bell.caf", "badge": 2, "mutable-content": 1},
			"job_id": job, "link": link, "image": image, "order": "A1",
		})

		message := google.requests.take().json()["message"]
		for path, want := range map[string]any{
			"notification":               object{"title": "T", "body": "On its way", "image": image},
			"data":                       object{"job_id": job, "link": link, "order": "A1"},
			"android.notification.sound": "bell.caf",
			"android.notification.notification_count": 2,
			"apns.payload.aps":                        object{"sound": "bell.caf", "badge": 2, "mutable-content": 1},
			"apns.fcm_options.image":                  image,
			"webpush.fcm_options.link":                link,
		} {
			n.want("FCM's "+path, at(message, path), want)
		}
	})
}

func TestPushDataCountsTowardSizeLimit(t *testing.T) {
	withNode(t, func(n *node) {
		n.apns()
		n.fcm()
		n.device("ann", "phone", "ios", "ab12")
		n.device("bob", "phone", "android", "token")
		n.call("PUT", "/templates/t", `{"channels": ["push"], "content": [{"title": "T", "data": [{"name": "a", "value": "{{.text}}"}]}]}`)

		for _, user := range []string{"ann", "bob"} {
			for _, size := range []int{3900, 4090} {
				n.send("t", user, strings.Repeat("x", size))
				n.settle()
			}
			n.wantStates(user, "push sent", "push failed too_large")
		}
	})
}

func TestEachChannelGetsItsOwnContent(t *testing.T) {
	withNode(t, func(n *node) {
		relay := n.smtp("mail")
		twilio := n.twilio()
		hook := n.webhook("hook", "")
		n.profile("ann", `"email": "ann@example.com", "phone": "+4930123456"`)
		n.call("PUT", "/templates/t", `{"channels": ["in_app", "webhook", "sms", "email"], "content": [%s]}`, shipped)
		n.send("t", "ann", "A1")
		n.settle()

		item := n.call("GET", "/users/ann/inbox", "")["items"].([]any)[0]
		for name, got := range map[string]any{"the inbox item": item, "the webhook": hook.requests.take().json()} {
			n.want(name, []string{at(got, "title"), at(got, "link"), at(got, "data")}, "[Shipped https://shop.example/orders/A1 map[order:A1]]")
		}
		n.want("the SMS", twilio.requests.take().form().Get("Body"), "A1 shipped")

		mail := relay.mails.take()
		from, err := mail.Header.AddressList("From")
		if err != nil {
			t.Fatal(err)
		}
		n.want("the sender", *from[0], "{Versand Süd ship@example.com}")
		n.want("the headers", []any{mail.Header["Reply-To"], mail.Header["X-Order"]}, "[[<order-A1@example.com>] [A1]]")
		n.want("the mail", partsOf(mail), "[Shipped Order A1 is on its way.]")
	})
}

func TestTranslationsAndVariantsInheritAllButTexts(t *testing.T) {
	withNode(t, func(n *node) {
		n.profile("ann", `"language": "de"`)
		n.call("PUT", "/templates/t", `{"channels": ["push", "sms", "email"],
			"content": [%s, {"language": "de", "title": "Versandt", "link": "/de/{{.text}}"}],
			"variants": [{"name": "b", "content": [
				{"title": "Go", "push": {"sound": "default"}}, {"language": "de", "body": "Los", "data": [{"name": "b", "value": "1"}]}]}]}`, shipped)

		preview := n.call("POST", "/notifications/preview", `{"template_id": "t", "user_id": "ann", "variables": {"text": "A1"}}`)
		for path, want := range map[string]any{
			"0.title": "", "0.body": "Los", "0.link": "/de/A1", "0.data": "map[b:1 order:A1]", "0.sound": "default", "0.badge": 2,
			"1.body": "Los", "1.link": "",
			"2.from": "Versand Süd <ship@example.com>", "2.reply_to": "order-A1@example.com", "2.headers": "map[X-Order:A1]",
		} {
			n.want(path, at(preview, "deliveries."+path), want)
		}
	})
}

func TestDigestLinkCanUseAllItems(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/templates/t", `{"channels": ["in_app"], "digest_seconds": 0.3, "content": [{"body": "x", "link": "/{{.text}}?of={{len .items}}"}]}`)
		n.send("t", "ann", "a")
		n.send("t", "ann", "a")
		n.settle()
		n.want("the link", at(n.call("GET", "/users/ann/inbox", ""), "items.0.link"), "/a?of=2")
	})
}

func TestUnsafeContentIsRejectedWhenStored(t *testing.T) {
	header := func(name string) string {
		return fmt.Sprintf(`"email": {"headers": [{"name": %q, "value": "x"}]}`, name)
	}
	withNode(t, func(n *node) {
		for fields, want := range map[string]string{
			`"link": " JavaScript:{{.x}}"`:                    "can run code",
			`"push": {"image": "/a.png"}`:                     "http or https",
			`"push": {"badge": "-1"}`:                         "whole number",
			`"data": [{"name": "aps"}]`:                       "reserved",
			`"data": [{"name": "google.x"}]`:                  "reserved",
			`"data": [{"name": "a"}, {"name": "a"}]`:          "earlier entry",
			`"email": {"from": "{{.x}}@example.com"}`:         "must not have variables",
			`"email": {"from": "a@example.com, b@a.example"}`: "one address",
			header("bcc"):                   "reserved",
			header("Message-Id"):            "reserved",
			header("List-Unsubscribe-Post"): "reserved",
			header("Content-Type"):          "reserved",
			header("Bcc: x"):                "not the name of a header",
		} {
			n.wantError(400, want, "PUT", "/templates/t", `{"channels": ["in_app"], "content": [{"title": "T", `+fields+`}]}`)
		}

		n.wantError(400, "mandatory template ignores opt-outs", "PUT", "/templates/t",
			`{"channels": ["email"], "mandatory": true, "content": [{"html": "{{if .x}}{{print unsubscribe}}{{end}}"}]}`)
	})
}

func TestVariablesCannotMakeUnsafeLinksOrAddHeaders(t *testing.T) {
	const link, replyTo = `"link": "{{.text}}"`, `"email": {"reply_to": "{{.text}}"}`
	withNode(t, func(n *node) {
		for _, c := range []struct{ field, text, want string }{
			{link, "javascript:alert(1)", "can run code"},
			{link, "\n DATA:text/html,x", "can run code"},
			{link, "java\tscript:alert(1)", "control character"},
			{replyTo, "a@example.com\r\nBcc: b@example.com", "line break"},
			{replyTo, "a@example.com, b@example.com", "one address"},
			{`"email": {"headers": [{"name": "X-A", "value": "{{.text}}"}]}`, "a\nBcc: b@example.com", "line break"},
		} {
			n.call("PUT", "/templates/t", `{"channels": ["in_app", "email"], "content": [{"title": "T", %s}]}`, c.field)
			n.wantError(400, c.want, "POST", "/notifications/send", fmt.Sprintf(`{"template_id": "t", "user_ids": ["ann"], "variables": {"text": %q}}`, c.text))
		}
	})
}

func TestUnsafeLinkFromAttributeFailsTheDelivery(t *testing.T) {
	withNode(t, func(n *node) {
		n.profile("ann", `"attributes": {"home": "javascript:alert(1)"}`)
		n.call("PUT", "/templates/t", `{"channels": ["in_app"], "content": [{"title": "T", "link": "{{attribute \"home\"}}"}]}`)
		n.send("t", "ann", "x")
		n.settle()
		n.wantStates("ann", "in_app failed template")
	})
}

func TestMailKeepsLineBreakAfterBareCarriageReturn(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		n.send("mail", "ann", "a\rü\nb")
		n.settle()
		n.want("the mail", partsOf(relay.mails.take()), "[T a\r\nü\r\nb]")
	})
}

func TestTenantCannotChooseAnotherSendersAddress(t *testing.T) {
	withNode(t, func(n *node) {
		n.provider("mail", &pb.Provider{Kind: "smtp", Url: "smtp://relay", From: "Shop <shop@example.com>"})
		tenant := n.As(&access.Principal{Name: "key:a", Grants: []access.Grant{{Role: access.Admin, Area: Area, Pattern: "a-*"}}})

		const body = `{"channels": ["email"], "content": [{"title": "T"}], "variants": [{"name": "v", "content": [{"title": "T", "email": {"from": %q}}]}]}`
		put := func(id, from string) int {
			status, _ := tenant.REST("PUT", "/api/v1/templates/"+id, fmt.Sprintf(body, from))
			return status
		}

		n.want("the provider's address", put("a-1", "Acme <shop@example.com>"), 200)
		n.want("a new address", put("a-1", "info@acme.example"), 403)

		n.call("PUT", "/templates/a-1", body, "info@acme.example")
		n.want("an address that the operator has set", put("a-1", "Acme <info@acme.example>"), 200)
		n.want("that address in another template", put("a-2", "info@acme.example"), 403)
	})
}

func TestContentForChannelsWaitsForFeatureLevel(t *testing.T) {
	withNode(t, func(n *node) {
		n.InitialTopology.Nodes[0].Level = fsm.SuppressionLevel - 1
		n.template("plain", `"channels": ["in_app"]`)

		status, _ := n.REST("PUT", "/api/v1/templates/t", `{"channels": ["in_app"], "content": [{"title": "T", "link": "/a"}]}`)
		n.want("a template with a link is stored", status == 200, false)
	})
}

func TestDataAndHeadersMayBeObjectsAndBadgeNumber(t *testing.T) {
	withNode(t, func(n *node) {
		const template = `{"channels": ["push"], "variants": [{"name": "a", "content": [
			{"title": "T", "data": %s, "push": {"badge": %s}, "email": {"headers": %s}}]}]}`
		short := n.call("PUT", "/templates/t", template, `{"id": 7, "new": true}`, `0`, `{"X-A": "{{.a}}", "X-B": 1}`)
		standard := n.call("PUT", "/templates/t", template, `[{"name": "id", "value": "7"}, {"name": "new", "value": "true"}]`, `"0"`,
			`[{"name": "X-A", "value": "{{.a}}"}, {"name": "X-B", "value": 1}]`)

		n.want("the version", short["version"], standard["version"])
	})
}

func TestIdentifierInHeaderIsNotEncoded(t *testing.T) {
	withNode(t, func(n *node) {
		relay := n.smtp("mail")
		n.profile("ann", `"email": "ann@example.com"`)
		n.call("PUT", "/templates/t", `{"channels": ["email"], "content": [{"title": "T", "email": {"headers": {"List-Id": "Süd <news.example.com>"}}}]}`)
		n.send("t", "ann", "")
		n.settle()

		n.want("List-Id", relay.mails.take().Header.Get("List-Id"), "=?UTF-8?B?U8O8ZA==?= <news.example.com>")
	})
}
