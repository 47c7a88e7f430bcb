package sessions

import (
	"context"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses for receivers of logout notices. notices.proto describes their fields.
type (
	Receiver            = pb.Receiver
	PutReceiverRequest  = pb.PutReceiverRequest
	SetLogoutKeyRequest = pb.SetLogoutKeyRequest
	LogoutKey           = pb.LogoutKey
)

// PutReceiver creates or replaces a receiver: a service that gets an HTTP request for each session that ends from now
// on. If the cluster generates a secret for a webhook, PutReceiver returns it. It cannot be read again, so keep it even if
// there is also an error, and repeat the call.
func (s *Sessions) PutReceiver(ctx context.Context, q *PutReceiverRequest) (secret string, err error) {
	effect := conn.Idempotent
	if q.Protocol != "oidc" && q.Secret == "" {
		effect = conn.NotIdempotent // a retry would succeed without returning the secret
	}
	var missing uint32
	err = s.c.Unary(ctx, effect, func(ctx context.Context) error {
		r, err := pb.NewLogoutNoticesClient(s.c).PutReceiver(ctx, q)
		secret, missing = r.GetSecret(), r.GetMissingShards()
		return err
	})
	if missing > 0 {
		err = fmt.Errorf("%w: the receiver is stored, but %d shards have not confirmed it", conn.ErrOutcomeUnknown, missing)
	}
	return secret, err
}

// Receivers returns all receivers with the status of their deliveries, sorted by name.
func (s *Sessions) Receivers(ctx context.Context) (list []*Receiver, err error) {
	err = s.c.Unary(ctx, conn.ReadOnly, func(ctx context.Context) error {
		r, err := pb.NewLogoutNoticesClient(s.c).ListReceivers(ctx, &pb.ListReceiversRequest{})
		list = r.GetReceivers()
		return err
	})
	return list, err
}

// DeleteReceiver deletes a receiver and its backlog. If there is none, the error is an ErrNotFound.
func (s *Sessions) DeleteReceiver(ctx context.Context, name string) error {
	return s.c.Unary(ctx, conn.NotIdempotent, func(ctx context.Context) error {
		_, err := pb.NewLogoutNoticesClient(s.c).DeleteReceiver(ctx, &pb.DeleteReceiverRequest{Name: name})
		return err
	})
}

// SetLogoutKey replaces the key that signs the logout tokens of OpenID Connect.
func (s *Sessions) SetLogoutKey(ctx context.Context, q *SetLogoutKeyRequest) (key *LogoutKey, err error) {
	err = s.c.Unary(ctx, conn.NotIdempotent, func(ctx context.Context) (err error) {
		key, err = pb.NewLogoutNoticesClient(s.c).SetLogoutKey(ctx, q)
		return err
	})
	return key, err
}
