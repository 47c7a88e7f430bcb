package sessions

import (
	"context"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Request and response types for back-channel logout. See notices.proto for their fields.
type (
	Receiver            = pb.Receiver
	PutReceiverRequest  = pb.PutReceiverRequest
	SetLogoutKeyRequest = pb.SetLogoutKeyRequest
	LogoutKey           = pb.LogoutKey
)

// PutReceiver creates or replaces a back-channel logout receiver: a service that gets an HTTP request for each session that ends
// from now on. If the cluster generates a webhook secret, PutReceiver returns it. The secret cannot be read again, so save it even
// if an error is also returned, and then retry the call.
func (s *Sessions) PutReceiver(ctx context.Context, req *PutReceiverRequest) (secret string, err error) {
	idempotency := conn.Idempotent
	if req.Protocol != "oidc" && req.Secret == "" {
		idempotency = conn.NotIdempotent // a retry would succeed without returning the secret
	}

	resp, err := conn.Call(ctx, s.c, idempotency, pb.NewLogoutNoticesClient(s.c).PutReceiver, req)
	secret = resp.GetSecret()
	if missing := resp.GetMissingShards(); missing > 0 {
		err = fmt.Errorf("%w: the receiver is stored, but %d shards have not confirmed it", conn.ErrOutcomeUnknown, missing)
	}
	return secret, err
}

// Receivers returns all receivers with the status of their deliveries, sorted by name.
func (s *Sessions) Receivers(ctx context.Context) (list []*Receiver, err error) {
	resp, err := conn.Call(ctx, s.c, conn.ReadOnly, pb.NewLogoutNoticesClient(s.c).ListReceivers, &pb.ListReceiversRequest{})
	return resp.GetReceivers(), err
}

// DeleteReceiver deletes a receiver and its undelivered logout requests. If the receiver does not exist, the error is an ErrNotFound.
func (s *Sessions) DeleteReceiver(ctx context.Context, name string) error {
	_, err := conn.Call(ctx, s.c, conn.NotIdempotent, pb.NewLogoutNoticesClient(s.c).DeleteReceiver, &pb.DeleteReceiverRequest{Name: name})
	return err
}

// SetLogoutKey replaces the key that signs OpenID Connect logout tokens.
func (s *Sessions) SetLogoutKey(ctx context.Context, req *SetLogoutKeyRequest) (key *LogoutKey, err error) {
	return conn.Call(ctx, s.c, conn.NotIdempotent, pb.NewLogoutNoticesClient(s.c).SetLogoutKey, req)
}
