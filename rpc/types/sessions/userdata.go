package sessions

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// userData declares a user's active and ended sessions, which include their devices and addresses. Saved sessions have no user: the
// stores for web frameworks keep the data of a logged-in user in an ordinary session.
func (s *service) userData() *serve.UserData {
	return &serve.UserData{
		Kinds: []serve.UserRecords{s.userRecords("session", sessions.OpList), s.userRecords("ended_session", sessions.OpHistory)},
		Erase: func(ctx context.Context, u serve.User) error {
			_, err := serve.Run(ctx, s.node, eraseStep(userKey(u.ID)), sessions.TypeID)
			return err
		},
	}
}

// userRecords declares the sessions that the query op lists. Their number is limited, so they fit on one page.
func (s *service) userRecords(kind string, op uint8) serve.UserRecords {
	return serve.UserRecords{Kind: kind, Export: func(ctx context.Context, u serve.User, _ string) ([]proto.Message, string, error) {
		list, err := s.runList(ctx, s.listStep(userKey(u.ID), op), nil)
		return serve.Records(list.GetSessions()), "", err
	}}
}
