package notifications

import (
	"context"
	"iter"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// PutProvider creates or replaces a [notificationspb.Provider], an external service that carries messages, such as an SMTP relay. The
// result includes the secret only if the cluster has generated one for a webhook.
func (s *Service) PutProvider(ctx context.Context, provider *notificationspb.Provider) (*notificationspb.Provider, error) {
	return s.api.PutProvider(ctx, provider)
}

// ListProviders yields all providers, without their secrets.
func (s *Service) ListProviders(ctx context.Context) iter.Seq2[*notificationspb.Provider, error] {
	return conn.Unpaginated(func() ([]*notificationspb.Provider, error) {
		resp, err := s.api.ListProviders(ctx, &notificationspb.ListProvidersRequest{})
		return resp.GetProviders(), err
	})
}

// DeleteProvider deletes a provider. If it does not exist, the error is client.ErrNotFound.
func (s *Service) DeleteProvider(ctx context.Context, name string) error {
	_, err := s.api.DeleteProvider(ctx, &notificationspb.ProviderRequest{Name: name})
	return err
}
