package notifications

import (
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

// devices returns the number of a user's devices that are not suppressed.
func (n *node) devices(user string) string {
	n.t.Helper()
	devices := n.call("GET", "/users/"+user+"/profile", "")["devices"].([]any)
	return fmt.Sprint(len(slices.DeleteFunc(devices, func(d any) bool { return at(d, "suppressed") == "true" })))
}

func TestAPNsGoneSuppressesTokenOnlyIfRegisteredBeforeTimestamp(t *testing.T) {
	for registered, wantDevices := range map[time.Duration]int{time.Second: 1, -time.Second: 0} {
		withNode(t, func(n *node) {
			apple := n.apns()
			n.template("push", `"channels": ["push"]`)
			n.device("ann", "phone", "ios", "AB12")
			apple.replies.add(reply{status: 410, body: fmt.Sprintf(`{"reason": "Unregistered", "timestamp": %d}`, time.Now().Add(-registered).UnixMilli())})
			n.send("push", "ann", "x")
			n.settleRejection()
			n.wantStates("ann", "push failed gone")
			n.want(fmt.Sprint("devices that were registered ", registered, " after the timestamp"), n.devices("ann"), wantDevices)
		})
	}
}

func TestAPNsRetryKeepsIDAndProviderTokenIsRenewed(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		n.template("push", `"channels": ["push"]`)
		n.device("ann", "phone", "ios", "ab12")
		apple.replies.add(reply{hang: true})
		n.send("push", "ann", "x")
		n.advance(61 * time.Minute)
		n.send("push", "ann", "y")
		n.settle()

		got := apple.requests.all()
		n.wantStates("ann", "push sent", "push sent")
		n.want("the id of the repetition", got[1].Header["Apns-Id"], got[0].Header["Apns-Id"])
		n.want("the token of the repetition", got[1].Header["Authorization"], got[0].Header["Authorization"])
	})
}

func TestFCMRemovesDeviceOnlyOnTokenErrors(t *testing.T) {
	violation := func(field string) string {
		return `{"error": {"details": [{"errorCode": "INVALID_ARGUMENT"}, {"fieldViolations": [{"field": "` + field + `"}]}]}}`
	}

	for _, c := range []struct {
		reply
		wantDevices int
	}{
		{reply{status: 400, body: violation("message.data[0].value")}, 1},
		{reply{status: 400, body: violation("message.token")}, 0},
		{reply{status: 404, body: `{"error": {"details": [{"errorCode": "UNREGISTERED"}]}}`}, 0},
		{reply{status: 403, body: `{"error": {"details": [{"errorCode": "SENDER_ID_MISMATCH"}]}}`}, 1},
	} {
		withNode(t, func(n *node) {
			google := n.fcm()
			n.template("push", `"channels": ["push"]`)
			n.device("ann", "phone", "android", "token")
			google.replies.add(c.reply)

			job := n.send("push", "ann", "x")
			n.advance(time.Minute)
			n.want(c.body, []any{n.devices("ann"), google.count(), at(n.status(job), "deliveries.0.failed")}, []int{c.wantDevices, 1, 1})
		})
	}
}

func TestDeviceTokenBelongsToLastRegisteredUser(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		n.template("push", `"channels": ["push"]`)
		n.device("ann", "phone", "ios", "ab12")
		n.device("bob", "mine", "ios", "AB12")
		n.send("push", "ann", "for ann")
		n.settle()
		n.wantStates("ann", "push skipped no_address")
		n.want("requests", apple.count(), 0)

		var registering sync.WaitGroup
		for i := range 4 {
			registering.Go(func() {
				n.REST("PUT", fmt.Sprint("/api/v1/users/u", i, "/devices/d"), `{"platform": "ios", "token": "ab12"}`)
			})
		}
		registering.Wait()
		n.call("POST", "/notifications/bulk", `{"template_id": "push", "user_segment": {"filter_type": "all_users"}, "variables": {"text": "x"}}`)
		n.settle()
		n.want("requests after concurrent registrations", apple.count(), 1)
	})
}

func TestPushReachesEachDeviceOnceIfOneProviderIsDown(t *testing.T) {
	withNode(t, func(n *node) {
		apple := n.apns()
		google := n.fcm()
		n.template("push", `"channels": ["push"]`)
		n.device("ann", "tablet", "android", "token")
		n.device("ann", "phone", "ios", "ab12")
		apple.defaultReply.Store(&reply{status: 503})
		n.send("push", "ann", "x")
		n.settle()
		n.want("requests to FCM at once", google.count(), 1)
		n.advance(10 * time.Minute)
		apple.defaultReply.Store(nil)

		failed := apple.count()
		n.advance(10 * time.Minute)
		n.want("further requests to APNs, and all to FCM", []int{apple.count() - failed, google.count()}, "[1 1]")
		n.wantStates("ann", "push sent")
	})
}

func TestWebPushEnforcesAllowlistAndIsolatesEndpointFailures(t *testing.T) {
	withNode(t, func(n *node) {
		stored := n.provider("web", &pb.Provider{Kind: "webpush", From: "mailto:ops@example.com", Hosts: []string{"localhost"}})
		point, _ := channel.DecodeKey(stored["public_key"].(string))

		serverKey, _ := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), point)
		service := n.serve("localhost:81", func(r request) {
			token, key, _ := strings.Cut(strings.TrimPrefix(r.Header.Get("Authorization"), "vapid t="), ", k=")
			claims := n.claims(token, jose.ES256, serverKey)
			n.want("VAPID", []any{key, claims["aud"], claims["sub"]}, []any{stored["public_key"], "http://localhost:81", "mailto:ops@example.com"})
			n.want("headers", []any{r.Header["Content-Encoding"], r.Header["Urgency"], len(r.Header.Get("Topic")), r.Header.Get("TTL") != ""}, "[[aes128gcm] [normal] 22 true]")
		})

		browser, _ := ecdh.P256().GenerateKey(rand.Reader)
		subscription := func(endpoint string) string {
			keys := object{"p256dh": base64.RawURLEncoding.EncodeToString(browser.PublicKey().Bytes()), "auth": "AAAAAAAAAAAAAAAAAAAAAA=="}
			return jsonOf(object{"platform": "web", "subscription": object{"endpoint": endpoint, "expirationTime": nil, "keys": keys}})
		}

		for _, endpoint := range []string{"http://169.254.169.254/", "https://localhost.evil.example/", "https://localhost@evil.example/", "file:///etc/passwd"} {
			n.wantError(400, "hosts", "PUT", "/users/ann/devices/d", subscription(endpoint))
		}

		n.template("push", `"channels": ["push"]`)
		for _, user := range []string{"ann", "bob"} {
			n.call("PUT", "/users/"+user+"/devices/d", "%s", subscription("http://localhost:81/"+user))
		}

		service.replies.add(reply{status: 429, retryAfter: "3600"})
		n.send("push", "ann", "x")
		n.settle()
		n.send("push", "bob", "x")
		n.send("push", "bob", strings.Repeat("x", 4000))
		n.advance(59 * time.Minute)
		n.wantStates("ann", "push pending retry")
		n.wantStates("bob", "push sent", "push failed too_large")
		service.replies.add(reply{status: 410})
		n.advance(15 * time.Minute)
		n.want("devices after status 410", n.devices("ann"), 0)
	})
}

// withPhone runs test on a node that has a fake Twilio provider, and the user ann with a phone number.
func withPhone(t *testing.T, test func(n *node, twilio *httpServer)) {
	withNode(t, func(n *node) {
		twilio := n.twilio()
		n.profile("ann", `"phone": "+4930123456"`)
		test(n, twilio)
	})
}

func TestTwilioCallbacksAreIdempotentAndRequireSignature(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.template("sms", `"channels": ["sms"]`)
		job := n.send("sms", "ann", "x")
		n.settle()

		sms := twilio.requests.take()
		n.want("a wrong signature", n.callback(sms, "guessed", url.Values{"MessageStatus": {"failed"}}), 403)

		for _, status := range []string{"delivered", "sent", "delivered", "undelivered"} {
			n.want(status, n.callback(sms, twilioToken, url.Values{"MessageStatus": {status}, "MessageSid": {"SM1"}}), 204)
		}

		n.wantStates("ann", "sms delivered")
		n.want("sent and delivered", at(n.status(job), "deliveries.0.sent")+at(n.status(job), "deliveries.0.delivered"), "11")
	})
}

func TestSMSWithoutResponseStaysUnknownUntilCallback(t *testing.T) {
	for _, resp := range []reply{{hang: true}, {status: 500}} {
		withPhone(t, func(n *node, twilio *httpServer) {
			n.template("sms", `"channels": ["sms"]`)
			twilio.replies.add(resp)
			n.send("sms", "ann", "x")
			n.advance(time.Hour)
			n.wantStates("ann", "sms unknown no_answer")
			n.want("requests", twilio.count(), 1)
			n.callback(twilio.requests.take(), twilioToken, url.Values{"MessageStatus": {"sent"}})
			n.wantStates("ann", "sms sent")
		})
	}
}

func TestCriticalNotificationEscalatesUntilAcknowledged(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.apns()
		n.device("ann", "phone", "ios", "ab12")
		n.putPreference("ann", `{"category": "*", "channel": "*", "settings": {"quiet_hours_start": "22:00", "quiet_hours_end": "07:00"}}`)
		n.template("alarm", `"channels": ["push", "sms", "voice"], "priority": 5`)

		job := n.send("alarm", "ann", "x")
		n.advance(59 * time.Second)
		n.wantStates("ann", "push sent", "sms pending escalation", "voice pending earlier_channel")
		n.advance(2 * time.Second)
		n.event(job, "ann", "sms", "acknowledged")
		n.advance(time.Hour)
		n.wantStates("ann", "push sent", "sms sent", "voice skipped acknowledged")
		n.want("requests to Twilio", twilio.count(), 1)
	})
}

func TestEscalationSkipsChannelsThatCannotSend(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.webhook("hook", "").defaultReply.Store(&reply{hang: true})
		n.template("alarm", `"channels": ["push", "webhook", "voice"], "priority": 5`)
		n.send("alarm", "ann", "<fire> & smoke")
		n.settle()
		n.wantStates("ann", "push skipped no_address", "webhook sending", "voice pending escalation")
		n.advance(time.Minute)
		n.want("the call", twilio.requests.take().form().Get("Twiml"), `<Response><Say language="en-US">&lt;fire&gt; &amp; smoke</Say></Response>`)
	})
}

func TestRouteFirstFallsBackAfterBounce(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		n.template("code", `"channels": ["email", "sms", "in_app"], "route": "first"`)
		n.send("code", "ann", "1234")
		n.settle()
		n.wantStates("ann", "email skipped no_address", "sms sent", "in_app skipped not_needed")
		n.callback(twilio.requests.take(), twilioToken, url.Values{"MessageStatus": {"undelivered"}, "ErrorCode": {"21614"}})
		n.settle()
		n.wantStates("ann", "email skipped no_address", "sms failed bounced", "in_app delivered")
		n.want("the inbox and the suppressed channels", []any{n.inbox("ann"), n.call("GET", "/users/ann/profile", "")["suppressed"]}, "[[1234] [sms]]")
	})
}
