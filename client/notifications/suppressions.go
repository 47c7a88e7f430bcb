package notifications

import (
	"context"
	"iter"
	"time"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// SuppressionReason says why an address is on the suppression list.
type SuppressionReason string

// The reasons of suppressions. All but SuppressionComplained and SuppressionUnsubscribed also block mandatory templates.
const (
	SuppressionBounced      SuppressionReason = "bounced"
	SuppressionGone         SuppressionReason = "gone"    // a provider has reported that the address does not exist
	SuppressionStopped      SuppressionReason = "stopped" // the recipient has replied STOP to an SMS
	SuppressionManual       SuppressionReason = "manual"
	SuppressionComplained   SuppressionReason = "complained"
	SuppressionUnsubscribed SuppressionReason = "unsubscribed"
	SuppressionLegacy       SuppressionReason = "legacy" // stored in a profile below feature level 18; it cannot be imported
)

// Suppression is an entry of the suppression list. It blocks messages to an address on one channel. An import needs only Address.
type Suppression struct {
	// Address is an e-mail address, a phone number, or the token or endpoint of a device. The cluster returns it in normalized
	// form, which for a device is a hash.
	Address string
	// Channel defaults to Email for an e-mail address, and to SMS for a number.
	Channel Channel
	// Reason defaults to SuppressionManual.
	Reason SuppressionReason
	// Scope selects the users to whom the entry applies: "*", a prefix such as "shop/*", or a user id. The default is the pattern of
	// the client's grant, if it has only one.
	Scope string
	// Detail is a text for people, such as the provider's response.
	Detail string
	// CreatedAt defaults to now.
	CreatedAt time.Time
}

func suppressionOf(e *notificationspb.Suppression) *Suppression {
	return &Suppression{
		Address:   e.Address,
		Channel:   Channel(e.Channel),
		Reason:    SuppressionReason(e.Reason),
		Scope:     e.Scope,
		Detail:    e.Detail,
		CreatedAt: conn.TimeOf(e.CreatedAt),
	}
}

// ListSuppressionsOptions filters [Service.ListSuppressions]. Set at most one field.
type ListSuppressionsOptions struct {
	// Address selects the entries of an e-mail address or a phone number, in any spelling.
	Address string
	// UserID selects the entries that apply to a user's current addresses and devices.
	UserID string
}

// ListSuppressions yields the entries of the suppression list whose scope the client's grants cover.
func (s *Service) ListSuppressions(ctx context.Context, opts *ListSuppressionsOptions) iter.Seq2[*Suppression, error] {
	o := valueOf(opts)
	entries := conn.Pages("", func(token string) ([]*notificationspb.Suppression, string, error) {
		resp, err := s.api.ListSuppressions(ctx, &notificationspb.ListSuppressionsRequest{Address: o.Address, UserId: o.UserID, PageToken: token})
		return resp.GetSuppressions(), resp.GetNextPageToken(), err
	})
	return conn.Convert(entries, suppressionOf)
}

// ImportResult is the result of [Service.ImportSuppressions].
type ImportResult struct {
	// Imported counts the valid entries, including those that were already on the list.
	Imported int
	Rejected []RejectedSuppression
}

// RejectedSuppression describes an invalid entry that was skipped.
type RejectedSuppression struct {
	// Index is the position of the entry in the call, from 0.
	Index int
	// Reason is a stable code, and Detail a text for people.
	Reason, Detail string
}

// ImportSuppressions adds up to 1000 entries to the suppression list. An existing entry is kept, unless the new one blocks more
// messages. Invalid entries are skipped and listed in the result. If all are invalid, the error is client.ErrInvalid.
func (s *Service) ImportSuppressions(ctx context.Context, entries ...Suppression) (*ImportResult, error) {
	req := &notificationspb.ImportSuppressionsRequest{}
	for _, e := range entries {
		req.Suppressions = append(req.Suppressions, &notificationspb.Suppression{
			Address:   e.Address,
			Channel:   string(e.Channel),
			Reason:    string(e.Reason),
			Scope:     e.Scope,
			Detail:    e.Detail,
			CreatedAt: conn.Timestamp(e.CreatedAt),
		})
	}

	resp, err := s.api.ImportSuppressions(ctx, req)
	if err != nil {
		return nil, err
	}

	result := &ImportResult{Imported: int(resp.Imported)}
	for _, r := range resp.Rejected {
		result.Rejected = append(result.Rejected, RejectedSuppression{Index: int(r.Index), Reason: r.Reason, Detail: r.Detail})
	}
	return result, nil
}

// LiftOptions restricts which entries are lifted.
type LiftOptions struct {
	// Channel and Scope, if set, must equal those of the entry.
	Channel Channel
	Scope   string
}

// LiftSuppression deletes the entries of an address whose scope the client's grants cover. If there are none, the error is
// client.ErrNotFound.
func (s *Service) LiftSuppression(ctx context.Context, address string, opts *LiftOptions) error {
	o := valueOf(opts)
	_, err := s.api.LiftSuppression(ctx, &notificationspb.LiftSuppressionRequest{Address: address, Channel: string(o.Channel), Scope: o.Scope})
	return err
}

// LiftUserSuppressions is like [Service.LiftSuppression] for the entries that apply to a user's current addresses and devices.
func (s *Service) LiftUserSuppressions(ctx context.Context, userID string, opts *LiftOptions) error {
	o := valueOf(opts)
	_, err := s.api.LiftSuppression(ctx, &notificationspb.LiftSuppressionRequest{UserId: userID, Channel: string(o.Channel), Scope: o.Scope})
	return err
}

// Bounce describes a bounce or a complaint. It needs a MessageID, an Address, or both.
type Bounce struct {
	// Complaint is true for a spam complaint, and false for a permanent delivery failure.
	Complaint bool
	// MessageID is the Message-ID of a mail from the last 30 days, with or without angle brackets.
	MessageID string
	// Address is an e-mail address or a phone number. It is used if MessageID is empty or unknown.
	Address string
	// Channel and Scope apply to Address, and have the same defaults as in a [Suppression].
	Channel Channel
	Scope   string
	// Detail is a text for people, such as the diagnostic code of the bounce.
	Detail string
}

// ReportBounce suppresses an address, and returns its entry. With a known MessageID, it also records the event on the mail's delivery.
// The error is client.ErrNotFound if the MessageID is unknown and there is no Address.
func (s *Service) ReportBounce(ctx context.Context, b Bounce) (*Suppression, error) {
	event := EventBounced
	if b.Complaint {
		event = EventComplained
	}

	entry, err := s.api.ReportBounce(ctx, &notificationspb.BounceReport{
		Type:      string(event),
		MessageId: b.MessageID,
		Address:   b.Address,
		Channel:   string(b.Channel),
		Scope:     b.Scope,
		Detail:    b.Detail,
	})
	if err != nil {
		return nil, err
	}
	return suppressionOf(entry), nil
}
