package notifications

import (
	"io"
	"log"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/emersion/go-smtp"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

func TestRejectedSendsDoNotHoldBackOtherSends(t *testing.T) {
	senders := map[string]func(n *node, users []string){
		"one job": func(n *node, users []string) { n.sendTo(users, 4) },
		"many jobs of another template": func(n *node, users []string) {
			n.template("other", `"channels": ["webhook"]`)
			for _, user := range users {
				n.send("other", user, "x", `"priority": 4`)
			}
		},
	}

	for name, send := range senders {
		t.Run(name, func(t *testing.T) {
			withProtocol(t, protocols["webhook"], 200, func(n *node, s *standIn, bad []string) {
				s.set(func(user string) reply {
					if slices.Contains(bad, user) {
						return reply{status: 400}
					}
					return reply{}
				})

				send(n, bad[:100])
				n.advance(500 * time.Millisecond)
				send(n, bad[100:])
				n.advance(2 * time.Second)
				job := n.sendTo(numberedUsers(len(bad), 3), 2)
				n.advance(15 * time.Second)
				n.want("sent", at(n.status(job), "deliveries.0.sent"), 3)
			})
		})
	}
}

// Storing a provider again resets its circuit breaker, as a restart or a change of leader does.
func TestOutageOutlastsItsCircuitBreaker(t *testing.T) {
	withProtocol(t, protocols["webhook"], 12, func(n *node, s *standIn, users []string) {
		s.set(always(reply{status: 400}))
		job := n.sendTo(users, 3)
		for range 3 {
			n.advance(10 * time.Minute)
			n.provider("a", &pb.Provider{Kind: "webhook", Url: "http://a/hook"})
		}

		s.set(always(reply{}))
		n.advance(10 * time.Minute)
		n.want("sent", at(n.status(job), "deliveries.0.sent"), len(users))
	})
}

func TestHangDuringPacedSendPutsFewTextsInDoubt(t *testing.T) {
	withProtocol(t, protocols["sms"], 150, func(n *node, s *standIn, users []string) {
		n.call("POST", "/policies", `{"name": "slow", "rate_limit": 10, "time_window": 1, "burst_capacity": 1}`)
		stored := n.call("GET", "/notification-providers", "")
		n.provider(at(stored, "providers.0.name"), &pb.Provider{Kind: "twilio", Url: "http://twilio", From: "+15005550006", RatePolicy: "slow"})

		job := n.sendTo(users, 3)
		n.advance(8 * time.Second)
		s.set(always(reply{hang: true}))
		n.advance(10 * time.Second)
		s.set(always(reply{}))
		n.advance(3 * time.Minute)
		if unknown, _ := strconv.Atoi(at(n.status(job), "deliveries.0.unknown")); unknown > 20 {
			n.t.Errorf("got %d unknown texts, want at most 20", unknown)
		}
	})
}

func TestThrottledDeviceDoesNotHoldBackOthers(t *testing.T) {
	withProtocol(t, protocols["fcm"], 2, func(n *node, s *standIn, users []string) {
		throttled := protocols["fcm"].overQuota
		throttled.retryAfter = "60"
		s.set(func(user string) reply { return map[string]reply{users[0]: throttled}[user] })

		n.sendTo(users[:1], 3)
		n.settle()
		n.sendTo(users[1:], 3)
		n.settle()
		n.wantStates(users[1], "push sent")
	})
}

// singleUseSession is an SMTP session that accepts one mail.
type singleUseSession struct {
	*standInSession
	isUsed bool
}

func (s *singleUseSession) Mail(string, *smtp.MailOptions) error {
	if s.isUsed {
		return smtpError(550, smtp.NoEnhancedCode, "too many messages in this session")
	}

	s.isUsed = true
	return nil
}

func TestSessionLimitOfRelayIsNotAFailure(t *testing.T) {
	withProtocol(t, protocols["mail"], 1, func(n *node, s *standIn, users []string) {
		server := smtp.NewServer(smtp.BackendFunc(func(c *smtp.Conn) (smtp.Session, error) {
			return &singleUseSession{standInSession: &standInSession{mailSession: &mailSession{mailServer: &mailServer{}, conn: c}, standIn: s}}, nil
		}))
		server.AllowInsecureAuth = true
		server.ErrorLog = log.New(io.Discard, "", 0)
		go server.Serve(n.listen("a:25"))
		defer server.Close()

		for range 2 {
			n.sendTo(users, 3)
			n.settle()
		}
		n.wantStates(users[0], "email sent", "email sent")
	})
}
