package sessions

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// SignList has signs of suspicious use. suspicion.proto describes its fields.
type SignList = pb.ListSignsResponse

// Signs returns the last 100 signs of suspicious use in the cluster, newest first.
func (s *Sessions) Signs(ctx context.Context) (list *SignList, err error) {
	err = s.c.Unary(ctx, conn.ReadOnly, func(ctx context.Context) (err error) {
		list, err = pb.NewSuspiciousSessionsClient(s.c).ListSigns(ctx, &pb.ListSignsRequest{})
		return err
	})
	return list, err
}

// RequireStepUp makes a session invalid until its user has authenticated again. If it has ended, the error is an
// ErrNotFound.
func (s *Sessions) RequireStepUp(ctx context.Context, id string) error {
	name, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.forgetUser(userOf(name))
	return s.c.Unary(ctx, conn.Idempotent, func(ctx context.Context) error {
		_, err := pb.NewSuspiciousSessionsClient(s.c).RequireStepUp(ctx, &pb.RequireStepUpRequest{SessionId: id})
		return err
	})
}
