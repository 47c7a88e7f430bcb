package sessions

import (
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

// withNotices returns the combined service for sessions and back-channel logout.
func (s *service) withNotices(env serve.Env) (*serve.Service, error) {
	combined, err := notices.Open(env, s.describeNotice)
	if err != nil {
		return nil, err
	}

	combined.Ops = append(s.ops(), combined.Ops...)
	combined.Engine = s
	combined.UserData = s.userData()
	return combined, nil
}

// describeNotice decrypts a back-channel logout notice and describes the session that ended. It returns the zero value for internal
// sessions.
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
