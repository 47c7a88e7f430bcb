package sessions

import (
	"context"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
)

// GetRiskSignals returns the cluster's last 100 risk signals, newest first, and the nodes that did not respond. See
// [sessionspb.ListSignsResponse].
func (s *Service) GetRiskSignals(ctx context.Context) (*sessionspb.ListSignsResponse, error) {
	return sessionspb.NewSuspiciousSessionsClient(s.c.Retrying()).ListSigns(ctx, &sessionspb.ListSignsRequest{})
}

// RequireStepUp makes a session invalid until its user has authenticated again. If the session has already ended, the error is a
// client.ErrNotFound.
func (s *Service) RequireStepUp(ctx context.Context, id string) error {
	parsedID, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.invalidateUser(userOf(parsedID))
	_, err = sessionspb.NewSuspiciousSessionsClient(s.c.Retrying()).RequireStepUp(ctx, &sessionspb.RequireStepUpRequest{SessionId: id})
	return err
}
