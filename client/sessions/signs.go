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
	return conn.Call(ctx, s.c, conn.ReadOnly, pb.NewSuspiciousSessionsClient(s.c).ListSigns, &pb.ListSignsRequest{})
}

// RequireStepUp makes a session invalid until its user has authenticated again. If it has ended, the error is an
// ErrNotFound.
func (s *Sessions) RequireStepUp(ctx context.Context, id string) error {
	name, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.forgetUser(userOf(name))
	_, err = conn.Call(ctx, s.c, conn.Idempotent, pb.NewSuspiciousSessionsClient(s.c).RequireStepUp, &pb.RequireStepUpRequest{SessionId: id})
	return err
}
