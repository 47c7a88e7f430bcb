package sessions

import (
	"context"
	"errors"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxFound = 500 // so that a page of the largest sessions fits into a gRPC message
	maxScans = 20  // pages that one call reads from shards
)

func parseSearch(req *pb.SearchSessionsRequest) (*filter, error) {
	f, err := parseFilter(&pb.RevokeMatchingRequest{Type: req.Type, Device: req.Device, CreatedBefore: req.CreatedBefore, IpRange: req.IpRange})
	if err != nil {
		return nil, err
	}

	f.service = req.Service
	f.suspicious = req.Suspicious
	f.impersonated = req.Impersonated

	if req.CreatedAfter != nil {
		if err := req.CreatedAfter.CheckValid(); err != nil {
			return nil, serve.Invalidf("created_after: %v", err)
		}
		f.since = fsm.Time(max(req.CreatedAfter.AsTime().UnixMilli(), 0))
	}

	if req.UserId != "" {
		err = checkUser(req.UserId)
	}
	return f, err
}

// Search implements the service.
func (s *service) Search(ctx context.Context, req *pb.SearchSessionsRequest) (*pb.SearchSessionsResponse, error) {
	f, err := parseSearch(req)
	if err != nil {
		return nil, err
	}

	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	size = min(size, maxFound)
	at, err := parseCursor(req.PageToken)

	oneUser, user := req.UserId != "", userKey(req.UserId)
	if oneUser && req.PageToken == "" { // the sessions of a user are adjacent
		at = cursor{uint32(user.Slot()), sessions.Key{User: user}}
	}
	if err != nil || (oneUser && at.after.User != user) {
		return nil, serve.ErrPageToken
	}

	m := &pb.SearchSessionsResponse{}
	if req.PageToken == "" && !oneUser && *f == (filter{kind: f.kind}) {
		if m.Total, err = s.total(ctx, req.Type); err != nil {
			return nil, err
		}
	}

	end := time.Now().Add(callTime(ctx))
	for range maxScans {
		checked := at
		page, err := s.scanPage(ctx, &at)
		if err != nil {
			return nil, err
		}

		for n := range page.List {
			i := &page.List[n]
			if oneUser && i.Session.User != user {
				return m, nil
			}

			switch ok, err := s.selects(f, i); {
			case err != nil:
				m.Unreadable++
			case ok && len(m.Sessions) == size:
				m.NextPageToken = checked.String()
				return m, nil
			case ok:
				found, err := s.foundSession(i)
				if err != nil {
					return nil, err
				}
				m.Sessions = append(m.Sessions, found)
			}
			checked.after = i.Session
		}

		if at.slot == slotCount || (oneUser && at.after.User != user) {
			return m, nil
		}
		if !time.Now().Before(end) {
			break
		}
	}

	m.NextPageToken = at.String()
	return m, nil
}

// total returns the number of active sessions of a type, or of all types if it is empty.
func (s *service) total(ctx context.Context, typ string) (*float64, error) {
	stats, err := s.Stats(ctx, &pb.SessionStatsRequest{})
	if err != nil {
		return nil, err
	}

	var sum float64
	for name, n := range stats.Active {
		if typ == "" || typ == name {
			sum += n
		}
	}
	return &sum, nil
}

// foundSession converts a session for the API. It leaves out data that cannot be decrypted, because a sweep would still
// end the session.
func (s *service) foundSession(i *sessions.Info) (*pb.Session, error) {
	framed, err := s.framedSession(i)
	if errors.Is(err, fieldcrypt.ErrUnreadable) {
		i.Profile = nil
		framed, err = s.framedSession(i)
	}

	if err != nil {
		return nil, err
	}
	return apiSession(framed)
}
