// Package channel implements the provider protocols: SMTP, Web Push, FCM, APNs, Twilio and webhooks. It makes a single attempt
// per call and classifies the outcome. Retries are up to the caller.
package channel

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// The kinds of providers.
const (
	SMTP    = "smtp"
	WebPush = "webpush"
	FCM     = "fcm"
	APNs    = "apns"
	Twilio  = "twilio"
	Webhook = "webhook"
)

// KindFor returns the provider kind that serves a channel. It returns "" for push, which has several kinds, and for in_app.
func KindFor(channel string) string {
	switch channel {
	case pb.Email:
		return SMTP
	case pb.SMS, pb.Voice:
		return Twilio
	case pb.Webhook:
		return Webhook
	}
	return ""
}

// Message is a rendered notification for one address.
type Message struct {
	// ID is the same in all attempts, so that receivers can deduplicate.
	ID          [16]byte
	JobID       string
	UserID      string
	Channel     string
	Priority    uint32
	Expires     time.Time
	Title, Body string
	HTML        string
	Language    string
	// Address is an e-mail address, a phone number, a device's push token or the endpoint of a Web Push subscription.
	Address string
	// PublicKey and Auth are the encryption keys of a Web Push subscription.
	PublicKey, Auth []byte
	// Unsubscribe is the opt-out link, or empty. Callback is the URL for delivery receipts.
	Unsubscribe, Callback string
}

// Outcome classifies the result of an attempt.
type Outcome int

// The outcomes.
const (
	Sent Outcome = iota + 1
	// Retry means that the message was not sent, and that a later attempt may succeed.
	Retry
	// Unknown means that the provider may or may not have received the message.
	Unknown
	// Denied means that the provider rejected the credentials.
	Denied
	// Declined means that this provider will not accept the message, but another provider may.
	Declined
	// Rejected means that the message can never be sent.
	Rejected
	// Gone means that the address no longer exists.
	Gone
)

// String returns the label of the outcome in metrics.
func (o Outcome) String() string {
	return [...]string{"", "sent", "retry", "unknown", "denied", "declined", "refused", "gone"}[o]
}

// Result describes an attempt.
type Result struct {
	Outcome Outcome
	// Detail is a human-readable description. It contains no secrets, but may contain the address.
	Detail string
	// RetryAfter is the backoff that the provider asked for, or 0.
	RetryAfter time.Duration
	// AddressSpecific is true if the failure is specific to this address. Such a failure does not count toward the circuit breaker.
	AddressSpecific bool
	// GoneSince is when the address ceased to exist, if that is known.
	GoneSince time.Time
}

const maxDetailBytes = 200

// resultf returns a Result whose detail is collapsed to one line and truncated to maxDetailBytes.
func resultf(o Outcome, format string, args ...any) Result {
	detail := strings.Join(strings.Fields(fmt.Sprintf(format, args...)), " ")
	return Result{Outcome: o, Detail: strings.ToValidUTF8(detail[:min(len(detail), maxDetailBytes)], "")}
}

// expiredResult returns the result for a message that expired during its attempt, before it was sent.
func expiredResult() Result {
	return Result{Outcome: Retry, Detail: "it expired before the provider was ready", AddressSpecific: true}
}

// Transport sends messages through one provider. It is safe for concurrent use.
type Transport interface {
	// Fits reports whether a message is within the provider's size limit.
	Fits(m *Message) bool
	// Send makes one attempt to send a message.
	Send(ctx context.Context, m *Message) Result
	// Close closes idle connections.
	Close()
}

// Open validates a provider's configuration, including its secret, and returns its transport. It does not connect. dial is nil
// except in tests. Providers of the kind Webhook send through webhooks.
func Open(p *pb.Provider, dial webhook.Dialer, webhooks *webhook.Sender) (Transport, error) {
	if len(p.Hosts) > 0 && p.Kind != WebPush {
		return nil, fmt.Errorf("hosts is only for the kind %s", WebPush)
	}

	switch p.Kind {
	case SMTP:
		return openSMTP(p, dial)
	case WebPush:
		return openWebPush(p, dial)
	case FCM:
		return openFCM(p, dial)
	case APNs:
		return openAPNs(p, dial)
	case Twilio:
		return openTwilio(p, dial)
	case Webhook:
		return openWebhook(p, webhooks)
	}

	return nil, fmt.Errorf("kind %.64q: use smtp, webpush, fcm, apns, twilio or webhook", p.Kind)
}

// NewSecret generates a random secret for a provider of the given kind. It returns "" for kinds whose secrets are issued by the external
// service.
func NewSecret(kind string) string {
	switch kind {
	case Webhook:
		return webhook.NewSecret()
	case WebPush:
		return newVAPIDKey()
	}
	return ""
}
