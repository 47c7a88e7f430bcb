package sessions

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
)

// RiskSignalList is a list of risk signals. See suspicion.proto for its fields.
type RiskSignalList = pb.ListSignsResponse

// RiskSignals returns the cluster's last 100 risk signals, newest first.
func (s *Sessions) RiskSignals(ctx context.Context) (list *RiskSignalList, err error) {
	return pb.NewSuspiciousSessionsClient(s.c.Retrying()).ListSigns(ctx, &pb.ListSignsRequest{})
}

// RequireStepUp makes a session invalid until its user has authenticated again. If the session has already ended, the error is an
// ErrNotFound.
func (s *Sessions) RequireStepUp(ctx context.Context, id string) error {
	parsedID, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.invalidateUser(userOf(parsedID))
	_, err = pb.NewSuspiciousSessionsClient(s.c.Retrying()).RequireStepUp(ctx, &pb.RequireStepUpRequest{SessionId: id})
	return err
}
