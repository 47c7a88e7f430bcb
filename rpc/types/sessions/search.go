package sessions

import (
	"context"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	maxSearchResults = 500 // so that a page of the largest sessions fits into a gRPC message
	maxSearchScans   = 20  // the maximum number of shard queries in one Search call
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
		f.createdSince = fsm.Time(max(req.CreatedAfter.AsTime().UnixMilli(), 0))
	}

	if req.UserId != "" {
		err = check.StoredUserID(req.UserId)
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

	size = min(size, maxSearchResults)
	pos, err := parseCursor(req.PageToken)

	oneUser, user := req.UserId != "", userKey(req.UserId)
	if oneUser && req.PageToken == "" { // the sessions of a user are adjacent
		pos = cursor{uint32(user.Slot()), sessions.Key{User: user}}
	}
	if err != nil || (oneUser && pos.after.User != user) {
		return nil, serve.ErrPageToken
	}

	resp := &pb.SearchSessionsResponse{}
	if req.PageToken == "" && !oneUser && *f == (filter{kind: f.kind}) {
		if resp.Total, err = s.total(ctx, req.Type); err != nil {
			return nil, err
		}
	}

	deadline := time.Now().Add(scanBudget(ctx))
	for range maxSearchScans {
		resumeAt := pos
		page, err := s.scanPage(ctx, &pos)
		if err != nil {
			return nil, err
		}

		for n := range page.List {
			info := &page.List[n]
			if oneUser && info.Session.User != user {
				return resp, nil
			}

			switch ok, err := s.matchesFilter(f, info); {
			case err != nil:
				resp.Unreadable++
			case ok && len(resp.Sessions) == size:
				resp.NextPageToken = resumeAt.String()
				return resp, nil
			case ok:
				found, err := s.foundSession(info)
				if err != nil {
					return nil, err
				}
				resp.Sessions = append(resp.Sessions, found)
			}
			resumeAt.after = info.Session
		}

		if pos.slot == slotCount || (oneUser && pos.after.User != user) {
			return resp, nil
		}
		if !time.Now().Before(deadline) {
			break
		}
	}

	resp.NextPageToken = pos.String()
	return resp, nil
}

// total returns the number of active sessions of a type, or of all types if typ is empty.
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

// foundSession converts a search hit to its API form.
func (s *service) foundSession(i *sessions.Info) (*pb.Session, error) {
	framed, err := s.listedSession(i)
	if err != nil {
		return nil, err
	}
	return apiSession(framed)
}
