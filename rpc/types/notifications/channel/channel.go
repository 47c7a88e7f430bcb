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
	Extras
	// UserLanguage is the language in the recipient's profile, which may have a region that Language lacks.
	UserLanguage string
	// Address is an e-mail address, a phone number, a device's push token or the endpoint of a Web Push subscription.
	Address string
	// MessageID is the Message-ID header of a mail, with its angle brackets. If it is empty, the header is derived from ID.
	MessageID string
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
	// Rejected means that the provider reported a permanent error. The cause may be the message, or the provider's settings or quota.
	// One response cannot tell which, so the caller must compare it with the outcomes for other recipients.
	Rejected
	// Gone is like Rejected, and the provider claims that the address no longer exists. A response that a wrong setting is known to
	// cause is never Gone.
	Gone
)

// IsPermanent reports whether the outcome is an error that the provider calls permanent.
func (o Outcome) IsPermanent() bool { return o == Rejected || o == Gone }

// String returns the label of the outcome in metrics.
func (o Outcome) String() string {
	return [...]string{"", "sent", "retry", "unknown", "denied", "refused", "gone"}[o]
}

// Scope is what a failure is known to affect. It determines how the failure counts toward the circuit breaker.
type Scope int

// The scopes.
const (
	// ScopeUnknown means that the failure may affect one recipient or all of them.
	ScopeUnknown Scope = iota
	// ScopeAddress is like ScopeUnknown, but the provider's Retry-After applies only to this address.
	ScopeAddress
	// ScopeProvider means that the attempt failed before the provider saw the recipient, for example while connecting.
	ScopeProvider
	// ScopeLocal means that this node did not send the message, so the failure says nothing about the provider.
	ScopeLocal
	// ScopeOptOut means that the recipient has opted out at the provider, which neither a setting nor an outage can cause.
	ScopeOptOut
)

// MayBeProvider reports whether a failure with this scope can be the provider's fault.
func (s Scope) MayBeProvider() bool { return s != ScopeLocal && s != ScopeOptOut }

// Result describes an attempt.
type Result struct {
	Outcome Outcome
	// Detail is a human-readable description. It contains no secrets, but may contain the address.
	Detail string
	// RetryAfter is the backoff that the provider asked for, or 0.
	RetryAfter time.Duration
	// Code is the HTTP status or the SMTP reply code, or 0 if there was none.
	Code int
	// Scope is what a failure is known to affect.
	Scope Scope
	// GoneSince is when the address ceased to exist, if that is known.
	GoneSince time.Time
}

const maxDetailBytes = 200

// resultf returns a Result whose detail is collapsed to one line and truncated to maxDetailBytes.
func resultf(o Outcome, format string, args ...any) Result {
	detail := strings.Join(strings.Fields(fmt.Sprintf(format, args...)), " ")
	return Result{Outcome: o, Detail: strings.ToValidUTF8(detail[:min(len(detail), maxDetailBytes)], "")}
}

// withScope returns a copy of r with the given scope.
func (r Result) withScope(scope Scope) Result {
	r.Scope = scope
	return r
}

// expiredResult returns the result for a message that expired during its attempt, before it was sent.
func expiredResult() Result {
	return Result{Outcome: Retry, Detail: "it expired before the provider was ready", Scope: ScopeLocal}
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
