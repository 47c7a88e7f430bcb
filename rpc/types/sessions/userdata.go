package sessions

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// userData declares a user's active and ended sessions, which include their devices and addresses. Saved sessions have no user: the
// stores for web frameworks keep the data of a logged-in user in an ordinary session.
func (s *service) userData() *serve.UserData {
	return &serve.UserData{
		Kinds: []serve.UserRecords{{Kind: "session", Export: s.exportActive}, {Kind: "ended_session", Export: s.exportEnded}},
		Erase: func(ctx context.Context, u serve.User) error {
			_, err := serve.Run(ctx, s.node, eraseStep(userKey(u.ID)), sessions.TypeID)
			return err
		},
	}
}

// exportPageSize is the number of active sessions on a page of an export. Each can have sessions.MaxAttributes bytes of attributes.
const exportPageSize = 16

// exportActive returns the active sessions with their attributes, ordered by id. The cursor is the last id of the previous page.
func (s *service) exportActive(ctx context.Context, u serve.User, cursor string) (records []proto.Message, next string, _ error) {
	list, err := s.runList(ctx, s.listStep(userKey(u.ID), sessions.OpList), nil)
	if err != nil {
		return nil, "", err
	}

	page := slices.DeleteFunc(list.Sessions, func(m *pb.Session) bool { return m.SessionId <= cursor })
	slices.SortFunc(page, func(a, b *pb.Session) int { return strings.Compare(a.SessionId, b.SessionId) })
	if len(page) > exportPageSize {
		page = page[:exportPageSize]
		next = page[exportPageSize-1].SessionId
	}

	for _, listed := range page {
		session, err := s.withAttributes(ctx, listed.SessionId)
		switch {
		case serve.KindOf(err) == serve.NotFound: // erased since it was listed
		case err != nil:
			return nil, "", err
		case session.Ended == "": // otherwise exportEnded returns it
			records = append(records, session)
		}
	}
	return records, next, nil
}

// withAttributes reads a listed session again, because a list has no attributes.
func (s *service) withAttributes(ctx context.Context, sessionID string) (*pb.Session, error) {
	id, err := sessiontoken.ParseID(sessionID)
	if err != nil {
		return nil, err
	}

	get := call(sessions.OpGet, &sessions.GetRequest{Session: keyOf(id)})
	info, err := decode[sessions.Info](s.do(ctx, id.Slot(), get))
	if err != nil {
		return nil, err
	}
	return s.foundSession(info)
}

// exportEnded returns the user's history. Its length is limited and it has no attributes, so it fits on one page.
func (s *service) exportEnded(ctx context.Context, u serve.User, _ string) ([]proto.Message, string, error) {
	list, err := s.runList(ctx, s.listStep(userKey(u.ID), sessions.OpHistory), nil)
	return serve.Records(list.GetSessions()), "", err
}
