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
	resp, err := pb.NewLogoutNoticesClient(s.c.Retrying()).PutReceiver(ctx, req)
	secret = resp.GetSecret()
	if missing := resp.GetMissingShards(); missing > 0 {
		err = fmt.Errorf("%w: the receiver is stored, but %d shards have not confirmed it", conn.ErrOutcomeUnknown, missing)
	}
	return secret, err
}

// Receivers returns all receivers with the status of their deliveries, sorted by name.
func (s *Sessions) Receivers(ctx context.Context) (list []*Receiver, err error) {
	resp, err := pb.NewLogoutNoticesClient(s.c.Retrying()).ListReceivers(ctx, &pb.ListReceiversRequest{})
	return resp.GetReceivers(), err
}

// DeleteReceiver deletes a receiver and its undelivered logout requests. If the receiver does not exist, the error is an ErrNotFound.
func (s *Sessions) DeleteReceiver(ctx context.Context, name string) error {
	_, err := pb.NewLogoutNoticesClient(s.c.Retrying()).DeleteReceiver(ctx, &pb.DeleteReceiverRequest{Name: name})
	return err
}

// SetLogoutKey replaces the key that signs OpenID Connect logout tokens.
func (s *Sessions) SetLogoutKey(ctx context.Context, req *SetLogoutKeyRequest) (key *LogoutKey, err error) {
	return pb.NewLogoutNoticesClient(s.c.Retrying()).SetLogoutKey(ctx, req)
}
