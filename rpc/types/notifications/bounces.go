package notifications

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// maxMessageIDBytes is the maximum length of a line in a mail (RFC 5322, section 2.1.1).
const maxMessageIDBytes = 998

func (s *service) reportBounce(ctx context.Context, req *pb.BounceReport) (*pb.Suppression, error) {
	if !shards.HasSuppressionList(s.node) {
		return nil, errNoSuppressionList
	}

	var c check.Fields
	c.Add(check.OneOf("type", req.Type, machine.ReasonBounced, machine.ReasonComplained))
	c.Add(serve.CheckLongText("message_id", req.MessageId, maxMessageIDBytes))
	c.Add(serve.CheckLongText("detail", req.Detail, maxGivenDetailBytes))
	switch {
	case req.Address != "":
	case req.MessageId == "":
		c.Failf("message_id or address is required")
	case req.Scope != "" || (req.Channel != "" && req.Channel != pb.Email):
		c.Failf("scope and channel need an address: a Message-ID has those of its mail")
	}
	if c.Err != nil {
		return nil, c.Err
	}

	if req.MessageId != "" {
		stored, err := s.bounceMail(ctx, req)
		if err == nil {
			return showSuppression(stored), nil
		}
		if serve.KindOf(err) != serve.NotFound || req.Address == "" {
			return nil, err
		}
	}

	entry, err := s.suppressionOf(ctx, &pb.Suppression{Address: req.Address, Channel: req.Channel, Scope: req.Scope, Reason: req.Type, Detail: req.Detail})
	if err != nil {
		return nil, err
	}

	stored, err := shards.Named[state.Suppression](ctx, s.node, "suppress", machine.OpSuppress, entry)
	if err != nil {
		return nil, err
	}
	return showSuppression(stored), nil
}

// bounceMail records a bounce or a complaint for the mail with the request's Message-ID.
func (s *service) bounceMail(ctx context.Context, req *pb.BounceReport) (*state.Suppression, error) {
	user, notification, err := shards.FindMail(ctx, s.node, req.MessageId)
	if err != nil {
		return nil, err
	}

	// Treat another tenant's mail like an unknown one, because a permission error would reveal the user's id.
	writable := tenant.From(ctx, serve.Write, Area)
	if !writable.Has(user) {
		return nil, shards.ErrUnknownMessageID
	}

	receipt := &state.Receipt{User: user, Id: notification, Channel: pb.Email, Type: receiptTypes[req.Type], Detail: shards.TruncateDetail(req.Detail)}
	stored, err := s.recordBounce(ctx, receipt, req.Type, writable.Patterns())
	if serve.KindOf(err) == serve.NotFound {
		return nil, shards.ErrUnknownMessageID
	}
	return stored, err
}

// recordBounce records a receipt on its delivery, and then suppresses the address that the message was sent to. It returns the stored
// entry, or nil if the receipt is for an earlier attempt. reporter holds the client's grant patterns, or is nil for the whole area.
func (s *service) recordBounce(ctx context.Context, receipt *state.Receipt, reason string, reporter []string) (*state.Suppression, error) {
	receipt.UseSuppressionList = true
	request := shards.Begin(ctx, s.node)
	sent, err := shards.Next[state.Suppression](ctx, request, machine.OpReceipt, receipt)
	if err != nil {
		return nil, err
	}
	if sent.Address == "" {
		return nil, nil
	}

	address, err := shards.Normalize(sent.Channel, sent.Address)
	if err != nil {
		return nil, serve.Invalidf("the address of the delivery is not valid: %v", err)
	}

	// The entry belongs to the message's sender, but a tenant must not create one that reaches beyond its own users.
	scope := sent.Scope
	if !pattern.Allows(reporter, scope) {
		scope = machine.ScopeFor(reporter, receipt.User)
	}

	entry := shards.NewSuppression(s.node, address, sent.Channel, scope, reason, receipt.Detail)
	return shards.Next[state.Suppression](ctx, request, machine.OpSuppress, entry)
}

// recordCallback records the receipt of a Twilio status callback, once for the request's idempotency key if it has one. code is
// Twilio's error code, or empty.
func (s *service) recordCallback(ctx context.Context, receipt *state.Receipt, code string) error {
	suppresses := receipt.Type == state.Receipt_UNDELIVERED && channel.IsGoneCode(code) && shards.HasSuppressionList(s.node)
	reason := machine.ReasonGone
	if channel.IsStopCode(code) {
		reason = machine.ReasonStopped
	}

	_, err := serve.Once(ctx, s.table, receipt, func(ctx context.Context) (_ *pb.Accepted, err error) {
		if suppresses {
			_, err = s.recordBounce(ctx, receipt, reason, nil)
		} else {
			_, err = shards.Next[state.Suppression](ctx, shards.Begin(ctx, s.node), machine.OpReceipt, receipt)
		}

		// A retry of the callback would not fix these errors.
		if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Conflict {
			err = nil
		}
		return &pb.Accepted{}, err
	})
	return err
}
