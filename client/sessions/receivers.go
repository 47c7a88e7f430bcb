package sessions

import (
	"context"
	"fmt"
	"iter"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// PutReceiver creates or replaces a back-channel logout receiver: a service that gets an HTTP request for each session that ends
// from now on. If the cluster generates a webhook secret, PutReceiver returns it. The secret cannot be read again, so save it even
// if an error is also returned, and then retry the call. See [sessionspb.PutReceiverRequest].
func (s *Service) PutReceiver(ctx context.Context, req *sessionspb.PutReceiverRequest) (secret string, err error) {
	resp, err := sessionspb.NewLogoutNoticesClient(s.c.Retrying()).PutReceiver(ctx, req)
	secret = resp.GetSecret()
	if missing := resp.GetMissingShards(); missing > 0 {
		err = fmt.Errorf("%w: the receiver is stored, but %d shards have not confirmed it", conn.ErrOutcomeUnknown, missing)
	}
	return secret, err
}

// ListReceivers yields all receivers with the status of their deliveries, sorted by name. See [sessionspb.Receiver].
func (s *Service) ListReceivers(ctx context.Context) iter.Seq2[*sessionspb.Receiver, error] {
	return conn.Unpaginated(func() ([]*sessionspb.Receiver, error) {
		resp, err := sessionspb.NewLogoutNoticesClient(s.c.Retrying()).ListReceivers(ctx, &sessionspb.ListReceiversRequest{})
		return resp.GetReceivers(), err
	})
}

// DeleteReceiver deletes a receiver and its undelivered logout requests. If the receiver does not exist, the error is a client.ErrNotFound.
func (s *Service) DeleteReceiver(ctx context.Context, name string) error {
	_, err := sessionspb.NewLogoutNoticesClient(s.c.Retrying()).DeleteReceiver(ctx, &sessionspb.DeleteReceiverRequest{Name: name})
	return err
}

// PutLogoutKey replaces the key that signs OpenID Connect logout tokens. See [sessionspb.SetLogoutKeyRequest].
func (s *Service) PutLogoutKey(ctx context.Context, req *sessionspb.SetLogoutKeyRequest) (*sessionspb.LogoutKey, error) {
	return sessionspb.NewLogoutNoticesClient(s.c.Retrying()).SetLogoutKey(ctx, req)
}
