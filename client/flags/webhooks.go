package flags

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
)

// The requests and responses of webhooks. webhooks.proto describes their fields.
type (
	Webhook           = pb.Webhook
	PutWebhookRequest = pb.PutWebhookRequest
)

// PutWebhook creates or replaces a webhook that is notified of changes in the project. If the server generates a signing
// secret, PutWebhook returns it.
func (f *Flags) PutWebhook(ctx context.Context, req *PutWebhookRequest) (secret string, err error) {
	resp, err := pb.NewFlagWebhooksClient(f.c.Retrying()).PutWebhook(ctx, withScope(f, req))
	return resp.GetSecret(), err
}

// Webhooks returns the webhooks of the project.
func (f *Flags) Webhooks(ctx context.Context) ([]*Webhook, error) {
	resp, err := pb.NewFlagWebhooksClient(f.c.Retrying()).ListWebhooks(ctx, withScope(f, &pb.ListWebhooksRequest{}))
	return resp.GetWebhooks(), err
}

// DeleteWebhook deletes a webhook of the project.
func (f *Flags) DeleteWebhook(ctx context.Context, name string) error {
	_, err := pb.NewFlagWebhooksClient(f.c.Retrying()).DeleteWebhook(ctx, withScope(f, &pb.DeleteWebhookRequest{Name: name}))
	return err
}
