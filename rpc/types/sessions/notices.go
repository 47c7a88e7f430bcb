package sessions

import (
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

// withNotices returns the combined service for sessions and back-channel logout.
func (s *service) withNotices(env serve.Env) (*serve.Service, error) {
	own := s.service()
	n, err := notices.Open(env, s.describeNotice)
	if err != nil {
		own.Close()
		return nil, err
	}

	both := *own
	both.Ops, both.Metrics = append(both.Ops, n.Ops...), append(both.Metrics, n.Metrics...)
	both.Caps = n.Caps
	both.Effects = n.Effects
	both.HeldWork = n.HeldWork

	both.Close = func() {
		n.Close()
		own.Close()
	}
	return &both, nil
}

// describeNotice decrypts a notice. It returns the zero value for internal sessions.
func (s *service) describeNotice(n *pb.Notice) (notices.Ended, error) {
	k := sessions.DecodeKey(n.Session)
	if k.User == internalUser {
		return notices.Ended{}, nil
	}

	var p pb.SessionProfile
	err := s.decryptInto(n.SealedProfile, k.User, profilePart, &p)
	return notices.Ended{
		SessionID: idOf(k).String(), UserID: p.UserId, Type: kinds[n.Kind].name, Reason: sessions.Reason(n.Reason).String(),
		Login: p.Login, Service: p.Service,
	}, err
}
