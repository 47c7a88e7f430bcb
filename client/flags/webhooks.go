package flags

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses of webhooks. webhooks.proto describes their fields.
type (
	Webhook           = pb.Webhook
	PutWebhookRequest = pb.PutWebhookRequest
)

// PutWebhook creates or replaces a webhook, which is told about changes in the project. If it generates a secret, it
// returns it.
func (f *Flags) PutWebhook(ctx context.Context, q *PutWebhookRequest) (secret string, err error) {
	r, err := invoke(ctx, f, conn.NotIdempotent, pb.NewFlagWebhooksClient(f.c).PutWebhook, q)
	return r.GetSecret(), err
}

// Webhooks returns the webhooks of the project.
func (f *Flags) Webhooks(ctx context.Context) ([]*Webhook, error) {
	r, err := invoke(ctx, f, conn.ReadOnly, pb.NewFlagWebhooksClient(f.c).ListWebhooks, &pb.ListWebhooksRequest{})
	return r.GetWebhooks(), err
}

// DeleteWebhook deletes a webhook of the project.
func (f *Flags) DeleteWebhook(ctx context.Context, name string) error {
	_, err := invoke(ctx, f, conn.NotIdempotent, pb.NewFlagWebhooksClient(f.c).DeleteWebhook, &pb.DeleteWebhookRequest{Name: name})
	return err
}
