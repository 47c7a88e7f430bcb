package notifications

import (
	"crypto/ecdh"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"log"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/emersion/go-smtp"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// The users in this file have ids that are also part of their addresses, so that one stand-in can serve every protocol.
var userInRequest = regexp.MustCompile(`77700\d\d\d`)

func numberedUsers(first, count int) (users []string) {
	for i := range count {
		users = append(users, strconv.Itoa(77700000+first+i))
	}
	return users
}

// behavior returns a stand-in's reply to a message for a user. The zero reply accepts it. A hanging stand-in accepts it too, but never
// says so. For SMTP, the status is the reply code.
type behavior func(user string) reply

func always(resp reply) behavior { return func(string) reply { return resp } }

// standIn is a fake provider that counts the messages that it accepts.
type standIn struct {
	mu       sync.Mutex
	behavior behavior
	requests int
	accepted map[string]int // by user
}

func (s *standIn) set(b behavior) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.behavior = b
}

// respond returns the reply to a message after a latency, so that attempts overlap.
func (s *standIn) respond(user string) reply {
	time.Sleep(100 * time.Millisecond)
	s.mu.Lock()
	defer s.mu.Unlock()

	s.requests++
	resp := s.behavior(user)
	if resp.status == 0 {
		s.accepted[user]++
	}
	return resp
}

// tally returns how many of the users got no message, and how many got more than one.
func (s *standIn) tally(users []string) (lost, doubled int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, user := range users {
		if s.accepted[user] == 0 {
			lost++
		} else if s.accepted[user] > 1 {
			doubled++
		}
	}
	return lost, doubled
}

func (s *standIn) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	resp := s.respond(userInRequest.FindString(r.URL.Path + string(body)))
	time.Sleep(resp.delay)

	switch {
	case resp.hang:
		<-r.Context().Done()
	case resp.status != 0:
		w.Header().Set("Retry-After", resp.retryAfter)
		w.WriteHeader(resp.status)
		io.WriteString(w, resp.body)
	}
}

// standInSession is an SMTP session with a standIn. It rejects a mail at RCPT TO.
type standInSession struct {
	*mailSession
	standIn *standIn
	hangs   bool
}

func (s *standInSession) Rcpt(to string, _ *smtp.RcptOptions) error {
	resp := s.standIn.respond(userInRequest.FindString(to))
	s.hangs = resp.hang
	if resp.status != 0 {
		return smtpError(resp.status, smtp.NoEnhancedCode, resp.body)
	}
	return nil
}

func (s *standInSession) Data(r io.Reader) error {
	_, err := io.Copy(io.Discard, r)
	if s.hangs {
		_, err = s.conn.Conn().Read(make([]byte, 1))
	}
	return err
}

// standInAt replaces the server at an address with a standIn. Port 25 speaks SMTP, and all others HTTP.
func (n *node) standInAt(address string) *standIn {
	s := &standIn{behavior: always(reply{}), accepted: make(map[string]int)}
	if strings.HasSuffix(address, ":25") {
		server := smtp.NewServer(smtp.BackendFunc(func(c *smtp.Conn) (smtp.Session, error) {
			return &standInSession{mailSession: &mailSession{mailServer: &mailServer{}, conn: c}, standIn: s}, nil
		}))
		server.AllowInsecureAuth = true
		server.ErrorLog = log.New(io.Discard, "", 0)
		go server.Serve(n.listen(address))
		n.t.Cleanup(func() { server.Close() })
	} else {
		server := &http.Server{Protocols: new(http.Protocols), Handler: s}
		server.Protocols.SetHTTP1(true)
		server.Protocols.SetUnencryptedHTTP2(true)
		go server.Serve(n.listen(address))
		n.t.Cleanup(func() { server.Close() })
	}

	synctest.Wait()
	return s
}

// protocol describes how to use one kind of provider on one channel, and how such a provider fails.
type protocol struct {
	channel, address string
	addProvider      func(*node)
	addUser          func(n *node, user string)
	down, overQuota  reply
	// misconfigured are replies that a wrong setting causes for every recipient. The first is also a permanent error for one message.
	misconfigured []reply
	// gone is the reply for an address that does not exist, if the protocol has one.
	gone reply
}

func (p protocol) isAtMostOnce() bool { return p.channel == pb.SMS || p.channel == pb.Voice }

func fcmError(status int, code string) reply {
	return reply{status: status, body: `{"error": {"details": [{"errorCode": "` + code + `"}]}}`}
}

func apnsError(status int, reason string) reply {
	return reply{status: status, body: `{"reason": "` + reason + `"}`}
}

func twilioProtocol(channel string) protocol {
	return protocol{
		channel: channel, address: "twilio:80", addProvider: func(n *node) { n.twilio() },
		addUser: func(n *node, user string) { n.profile(user, `"phone": "+4930`+user+`"`) },
		down:    reply{status: 503, body: `{"code": 20503}`}, overQuota: reply{status: 429, body: `{"code": 20429}`},
		misconfigured: []reply{{status: 400, body: `{"code": 21606}`}, {status: 401}, {status: 404}},
		gone:          reply{status: 400, body: `{"code": 21211}`},
	}
}

func (n *node) subscribe(user, endpoint string) {
	browser, _ := ecdh.P256().GenerateKey(rand.Reader)
	keys := object{"p256dh": base64.RawURLEncoding.EncodeToString(browser.PublicKey().Bytes()), "auth": "AAAAAAAAAAAAAAAAAAAAAA"}
	n.call("PUT", "/users/"+user+"/devices/d", "%s", jsonOf(object{"platform": "web", "subscription": object{"endpoint": endpoint, "keys": keys}}))
}

var protocols = map[string]protocol{
	"mail": {
		channel: pb.Email, address: "a:25", addProvider: func(n *node) { n.smtp("a") },
		addUser: func(n *node, user string) { n.profile(user, `"email": "`+user+`@example.com"`) },
		down:    reply{status: 421, body: "4.3.2 shutting down"}, overQuota: reply{status: 550, body: "5.4.5 too many today"},
		misconfigured: []reply{{status: 554, body: "Konto gesperrt"}, {status: 530, body: "log in first"}},
		gone:          reply{status: 550, body: "5.1.1 no such user"},
	},
	"sms":   twilioProtocol(pb.SMS),
	"voice": twilioProtocol(pb.Voice),
	"fcm": {
		channel: pb.Push, address: "google:80", addProvider: func(n *node) { n.fcm() },
		addUser: func(n *node, user string) { n.device(user, "d", "android", user) },
		down:    fcmError(503, "UNAVAILABLE"), overQuota: fcmError(429, "QUOTA_EXCEEDED"),
		misconfigured: []reply{fcmError(403, "SENDER_ID_MISMATCH"), {status: 404}},
		gone:          fcmError(404, "UNREGISTERED"),
	},
	"apns": {
		channel: pb.Push, address: "apple:80", addProvider: func(n *node) { n.apns() },
		addUser: func(n *node, user string) { n.device(user, "d", "ios", user) },
		down:    apnsError(503, "ServiceUnavailable"), overQuota: apnsError(429, "TooManyRequests"),
		misconfigured: []reply{apnsError(400, "BadDeviceToken"), apnsError(400, "DeviceTokenNotForTopic"), {status: 410}},
		gone:          apnsError(410, "Unregistered"),
	},
	"webpush": {
		channel: pb.Push, address: "localhost:81",
		addProvider: func(n *node) {
			n.provider("web", &pb.Provider{Kind: "webpush", From: "mailto:ops@example.com", Hosts: []string{"localhost:81", "localhost:82"}})
		},
		addUser: func(n *node, user string) { n.subscribe(user, "http://localhost:81/"+user) },
		down:    reply{status: 503}, overQuota: reply{status: 429, retryAfter: "10"},
		misconfigured: []reply{{status: 403, body: "BadJwtToken"}},
		gone:          reply{status: 404},
	},
	"webhook": {
		channel: pb.Webhook, address: "a:80", addProvider: func(n *node) { n.webhook("a", "") }, addUser: func(*node, string) {},
		down: reply{status: 503}, overQuota: reply{status: 429, retryAfter: "10"},
		misconfigured: []reply{{status: 404}, {status: 401}, {status: 301}},
	},
}

// withProtocol runs test on a node that has a stand-in for p, the template "t" for its channel, and count users with addresses.
func withProtocol(t *testing.T, p protocol, count int, test func(n *node, s *standIn, users []string)) {
	withNode(t, func(n *node) {
		p.addProvider(n)
		n.template("t", `"channels": ["`+p.channel+`"]`)

		users := numberedUsers(0, count)
		for _, user := range users {
			p.addUser(n, user)
		}
		test(n, n.standInAt(p.address), users)
	})
}

func (n *node) sendTo(users []string, priority int) string {
	const body = `{"template_id": "t", "user_ids": %s, "priority": %d, "variables": {"text": "x"}}`
	return n.call("POST", "/notifications/send", body, jsonOf(users), priority)["job_id"].(string)
}

// wantBreakerOpen checks that the health report and the provider's status agree on whether the only provider's circuit breaker is open.
func (n *node) wantBreakerOpen(want bool) {
	n.t.Helper()
	state := at(n.call("GET", "/notification-providers", ""), "providers.0.delivery.state")
	n.want("an open breaker in the status and in the health report", []bool{state == "circuit_open", len(n.service.HealthIssues()) > 0}, []bool{want, want})
}

func TestProviderOutageLosesNoMessageAndNoAddress(t *testing.T) {
	flapping := func(resp reply) behavior {
		return func(string) reply {
			if time.Now().Unix()%4 < 3 {
				return resp
			}
			return reply{}
		}
	}

	for name, p := range protocols {
		outages := map[string]behavior{
			"down": always(p.down), "over quota": always(p.overQuota),
			"flapping": flapping(p.down), "flapping with permanent errors": flapping(p.misconfigured[0]),
		}
		for i, resp := range p.misconfigured {
			outages[fmt.Sprint("misconfigured ", i)] = always(resp)
		}
		if p.gone.status != 0 {
			outages["every address seems dead"] = always(p.gone)
			outages["flapping with dead addresses"] = flapping(p.gone)
		}

		for outage, behavior := range outages {
			t.Run(name+"/"+outage, func(t *testing.T) {
				withProtocol(t, p, 24, func(n *node, s *standIn, users []string) {
					s.set(behavior)
					n.sendTo(users, 3)
					n.advance(20 * time.Second)
					if !strings.HasPrefix(outage, "flapping") {
						n.wantBreakerOpen(true)
					}

					s.set(always(reply{}))
					n.advance(2 * time.Minute)
					lost, doubled := s.tally(users)
					n.want("lost and doubled messages", []int{lost, doubled}, "[0 0]")
					n.wantBreakerOpen(false)

					job := n.sendTo(users, 3)
					n.advance(2 * time.Second)
					n.want("users who can still be reached", at(n.status(job), "deliveries.0.sent"), len(users))
				})
			})
		}
	}
}

func TestUnreachableProviderLosesNoMessage(t *testing.T) {
	for name, p := range protocols {
		t.Run(name, func(t *testing.T) {
			withProtocol(t, p, 8, func(n *node, _ *standIn, users []string) {
				n.listen(p.address).Close()
				n.sendTo(users, 3)
				n.advance(20 * time.Second)
				n.wantBreakerOpen(true)

				s := n.standInAt(p.address)
				n.advance(2 * time.Minute)
				lost, doubled := s.tally(users)
				n.want("lost and doubled messages", []int{lost, doubled}, "[0 0]")
			})
		})
	}
}

// A message without a response may have arrived. It is sent again with the same id, unless it is an SMS or a call.
func TestHangingProviderPutsOnlyMessagesInFlightInDoubt(t *testing.T) {
	for name, p := range protocols {
		t.Run(name, func(t *testing.T) {
			withProtocol(t, p, 24, func(n *node, s *standIn, users []string) {
				s.set(always(reply{hang: true}))
				job := n.sendTo(users, 3)
				n.advance(10 * time.Second)
				s.set(always(reply{}))
				n.advance(15 * time.Minute)

				wantDoubled := len(users)
				wantUnknown := 0
				if p.isAtMostOnce() {
					wantDoubled = 0
					wantUnknown = 5 // the initial window of slow start
				} else if p.channel == pb.Email {
					wantDoubled = 20 // the concurrency limit
				}

				lost, doubled := s.tally(users)
				n.want("lost, doubled and unknown", []any{lost, doubled, at(n.status(job), "deliveries.0.unknown")}, []int{0, wantDoubled, wantUnknown})
			})
		})
	}
}

func TestTextsProbeFailingProviderOneAtATime(t *testing.T) {
	withProtocol(t, protocols["sms"], 40, func(n *node, s *standIn, users []string) {
		s.set(always(reply{status: 500}))
		n.sendTo(users, 3)
		n.advance(10 * time.Second)
		s.set(always(reply{}))
		n.advance(time.Minute)

		// Five texts open the circuit breaker, and four more can start before the last of them fails. The backoff then allows three
		// probes in ten seconds.
		if lost, doubled := s.tally(users); lost > 5+4+3 || doubled > 0 {
			n.t.Errorf("got %d lost and %d doubled texts, want at most 12 and none", lost, doubled)
		}
	})
}

func TestFewBadRecipientsFailWithoutOpeningBreaker(t *testing.T) {
	for name, p := range protocols {
		t.Run(name, func(t *testing.T) {
			withProtocol(t, p, 4, func(n *node, s *standIn, users []string) {
				replies := map[string]reply{users[0]: p.down, users[1]: p.misconfigured[0], users[2]: p.gone}
				s.set(func(user string) reply { return replies[user] })
				n.sendTo(users[:3], 3)
				n.advance(time.Minute)
				n.wantBreakerOpen(false)
				n.wantStates(users[0], p.channel+" pending retry")
				n.wantStates(users[1], p.channel+" failed refused")

				// Only the address that does not exist is no longer used.
				s.set(always(reply{}))
				job := n.sendTo(users, 3)
				n.settle()
				wantSkipped := 0
				if p.gone.status != 0 {
					wantSkipped = 1
				}
				n.want("sent and skipped", []any{at(n.status(job), "deliveries.0.sent"), at(n.status(job), "deliveries.0.skipped")}, []int{4 - wantSkipped, wantSkipped})
			})
		})
	}
}

func TestDeadAddressesAmongWorkingOnesAreGivenUp(t *testing.T) {
	withProtocol(t, protocols["fcm"], 30, func(n *node, s *standIn, users []string) {
		// The errors for the dead tokens arrive first, and open the circuit breaker until the first success arrives.
		s.set(func(user string) reply {
			if s.requests <= 10 {
				return protocols["fcm"].gone
			}
			return reply{delay: 10 * time.Millisecond}
		})

		job := n.sendTo(users, 3)
		n.advance(5 * time.Second)
		n.want("sent and failed", []any{at(n.status(job), "deliveries.0.sent"), at(n.status(job), "deliveries.0.failed")}, "[20 10]")
	})
}

func TestManyOptOutsAreNotAnOutage(t *testing.T) {
	withProtocol(t, protocols["sms"], 10, func(n *node, s *standIn, users []string) {
		s.set(always(reply{status: 400, body: `{"code": 21610}`}))
		job := n.sendTo(users, 3)
		n.advance(time.Second)
		n.want("failed", at(n.status(job), "deliveries.0.failed"), len(users))
		n.wantBreakerOpen(false)
	})
}

func TestRejectedMailsFailOverWhateverTheReplySays(t *testing.T) {
	mail := protocols["mail"]
	for _, resp := range []reply{mail.misconfigured[0], mail.overQuota, mail.gone} {
		withProtocol(t, mail, 24, func(n *node, first *standIn, users []string) {
			n.smtp("b")
			second := n.standInAt("b:25")
			first.set(always(resp))
			n.sendTo(users, 3)
			n.advance(5 * time.Second)

			lost, doubled := second.tally(users)
			n.want("lost and doubled after "+resp.body, []int{lost, doubled}, "[0 0]")
			n.wantBreakerOpen(true)
		})
	}
}

func TestRejectionsWaitForVerdictUnderRateLimit(t *testing.T) {
	withProtocol(t, protocols["webhook"], 8, func(n *node, s *standIn, users []string) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 1, "time_window": 5, "burst_capacity": 1}`)
		n.provider("a", &pb.Provider{Kind: "webhook", Url: "http://a/hook", RatePolicy: "slow"})
		s.set(always(reply{status: 400}))
		job := n.sendTo(users, 3)
		n.advance(time.Minute)
		s.set(always(reply{}))
		n.advance(3 * time.Minute)
		n.want("sent", at(n.status(job), "deliveries.0.sent"), len(users))
	})
}

func TestBadMessagesDoNotHoldBackNewOnes(t *testing.T) {
	for _, c := range []struct{ badMessages, priority int }{{5, 5}, {100, 1}} {
		withProtocol(t, protocols["webhook"], c.badMessages, func(n *node, s *standIn, bad []string) {
			good := numberedUsers(c.badMessages, 1)
			s.set(func(user string) reply {
				if user == good[0] {
					return reply{}
				}
				return reply{status: 500}
			})

			n.sendTo(bad[:5], 1)
			n.advance(time.Minute)
			n.sendTo(bad, 1)
			n.advance(3 * time.Second)
			n.sendTo(good, c.priority)
			n.advance(3 * time.Second)
			n.wantStates(good[0], "webhook sent")
		})
	}
}

func TestFailingPushServiceDoesNotHoldBackOthers(t *testing.T) {
	withProtocol(t, protocols["webpush"], 10, func(n *node, failing *standIn, users []string) {
		failing.set(always(reply{status: 403, body: `{"reason": "BadJwtToken"}`}))
		n.sendTo(users, 3)
		n.advance(10 * time.Second)
		detail := at(n.call("GET", "/users/"+users[0]+"/notifications", ""), "notifications.0.deliveries.0.detail")
		n.want("detail", detail, `status 403 {"reason": "BadJwtToken"}`)

		n.standInAt("localhost:82")
		others := numberedUsers(100, 3)
		for _, user := range others {
			n.subscribe(user, "http://localhost:82/"+user)
		}

		job := n.sendTo(others, 3)
		n.settle()
		n.want("sent through the other push service", at(n.status(job), "deliveries.0.sent"), len(others))
	})
}

func TestLocalWebPushContactGetsWarning(t *testing.T) {
	withNode(t, func(n *node) {
		for from, want := range map[string]bool{"mailto:ops@localhost": true, "https://shop.local": true, "mailto:ops@example.com": false} {
			warning := at(n.provider("web", &pb.Provider{Kind: "webpush", From: from}), "warnings.0")
			n.want("a warning for "+from, strings.Contains(warning, "BadJwtToken"), want)
		}
	})
}

func TestDeviceStaysWithItsProviderWhenAnotherIsAdded(t *testing.T) {
	withProtocol(t, protocols["fcm"], 1, func(n *node, _ *standIn, users []string) {
		account := jsonOf(object{"project_id": "dev", "client_email": "sender@dev", "private_key": pemOf(rsaKey())})
		n.provider("dev", &pb.Provider{Kind: "fcm", Url: "http://dev", Secret: account})
		n.provider("google", &pb.Provider{Kind: "fcm", Url: "http://google"}) // an update does not make it the newer one
		n.device(users[0], "d", "android", users[0])                          // apps register again at every start

		n.sendTo(users, 3)
		n.settle()
		n.wantStates(users[0], "push sent")

		warning := at(n.call("DELETE", "/notification-providers/google", ""), "warnings.0")
		n.want("deleting its provider warns that it moves", strings.Contains(warning, `now use "dev"`), true)
	})
}

func TestCallIsReadInLanguageOfItsText(t *testing.T) {
	withPhone(t, func(n *node, twilio *httpServer) {
		for _, c := range []struct{ text, user, want string }{
			{"de", "de-DE", "de-DE"}, {"de", "de-CH", "de-DE"}, {"de", "fr-FR", "de-DE"}, {"en", "en-GB", "en-GB"},
			{"pt-PT", "pt-BR", "pt-PT"}, {"sv", "sv-FI", "sv-SE"}, {"ja", "en", "ja-JP"},
		} {
			n.call("PUT", "/templates/call", `{"channels": ["voice"], "content": [{"language": %q, "body": "x"}]}`, c.text)
			n.profile("ann", `"phone": "+4930123456", "language": "`+c.user+`"`)
			n.send("call", "ann", "x")
			n.settle()
			n.want(c.text+" for "+c.user, twilio.requests.take().form().Get("Twiml"), `<Response><Say language="`+c.want+`">x</Say></Response>`)
		}
	})
}
