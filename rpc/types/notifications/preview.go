package notifications

import (
	"cmp"
	"context"
	netmail "net/mail"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/render"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// previewNames returns the names to authorize: the template and, if given, the user.
func previewNames(req *pb.NotificationPreviewRequest) []string {
	return append([]string{req.TemplateId}, tenant.NonEmpty(req.UserId)...)
}

// preview renders a notification without sending it. It leaves out the signed unsubscribe and tracking links, because a read-only client
// must not obtain links that can change state.
func (s *service) preview(ctx context.Context, req *pb.NotificationPreviewRequest) (*pb.NotificationPreview, error) {
	var c check.Fields
	c.Add(checkTemplateID(req.TemplateId))
	variables := encodeVariables(&c, req.Variables)

	at := cmp.Or(c.Time("at", req.At), serve.Now(s.node).UnixMilli())
	if at > serve.MaxTimestampMillis-machine.Retention {
		c.Failf("at is too far in the future")
	}
	if c.Err != nil {
		return nil, c.Err
	}

	template, err := s.templates.Current(ctx, req.TemplateId)
	user := &state.User{}
	if err == nil && req.UserId != "" {
		user, err = s.user(ctx, req.UserId)
	}
	if err != nil {
		return nil, err
	}

	plan := planOf(template.Source)
	variant := machine.VariantOf(plan, req.UserId)
	in := render.Input{
		Variant: variant.GetName(), Language: user.Profile.GetLanguage(), Variables: [][]byte{variables},
		Attribute: func(name string) (string, bool) { return machine.AttributeOf(user, name) },
	}

	suppressions, err := s.suppressionsOf(ctx, user)
	if err != nil {
		return nil, err
	}

	resp := &pb.NotificationPreview{Variant: variant.GetName()}
	due := at + variant.GetDelay() + plan.Digest
	for _, name := range plan.Channels {
		in.Channel = name
		out, err := template.Render(ctx, in)
		if err != nil {
			return nil, shards.RenderError(ctx, err)
		}
		resp.Language = out.Language

		d := &pb.PreviewDelivery{
			Channel: name, Title: out.Title, Body: out.Body, DueAt: timestamp(s.sender.AfterQuietHours(due, plan, user, name)),
			Skipped: machine.SkipReason(user, plan, name),
			Link:    out.Link, Data: out.Data, Image: out.Image, Sound: out.Sound, Badge: out.Badge,
			Html: out.HTML, From: showMailbox(out.From), ReplyTo: showMailbox(out.ReplyTo), Headers: out.Headers,
		}

		if d.Skipped == "" && shards.Blocker(suppressions, user, plan, name) != nil {
			d.Skipped = machine.ReasonSuppressed
		}
		if d.Skipped == "" && !s.sender.HasProvider(user, name) {
			d.Skipped = machine.ReasonNoProvider
		}
		if plan.Priority == pb.Critical && d.Skipped == "" {
			due += plan.Escalate
		}
		resp.Deliveries = append(resp.Deliveries, d)
	}

	return resp, nil
}

// showMailbox returns a mailbox as a mail client shows it, or "" for nil.
func showMailbox(mailbox *netmail.Address) string {
	switch {
	case mailbox == nil:
		return ""
	case mailbox.Name == "":
		return mailbox.Address
	}
	return mailbox.Name + " <" + mailbox.Address + ">"
}
