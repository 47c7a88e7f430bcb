package sessions

import (
	"context"
	"fmt"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// SearchOptions are the options of [Service.Search]. A session must meet all conditions that are set.
type SearchOptions struct {
	// Type, Device, IPRange and CreatedBefore select the same sessions as in a [Filter].
	Type          Type
	Device        string
	IPRange       string
	CreatedBefore time.Time
	// CreatedAfter selects sessions that were created at this time or later.
	CreatedAfter time.Time
	UserID       string
	Service      string
	// Suspicious selects sessions that are flagged or require step-up authentication.
	Suspicious bool
	// Impersonated selects sessions that have an impersonator.
	Impersonated bool
}

// searchPageSize is the size of the largest page that the cluster returns.
const searchPageSize = 500

// Search yields the active sessions of all users, without their attributes. It scans the cluster, so use [Service.List] for the
// sessions of one user.
//
// Sessions whose encryption key is missing cannot be checked. If there are any, Search yields all other matches and then a
// client.ErrUnavailable.
func (s *Service) Search(ctx context.Context, opts *SearchOptions) iter.Seq2[*Session, error] {
	o := orZero(opts)
	return func(yield func(*Session, error) bool) {
		unreadable := 0
		matches := conn.Pages("", func(token string) ([]*pb.Session, string, error) {
			resp, err := s.searchPage(ctx, &o, token)
			unreadable += int(resp.GetUnreadable())
			return resp.GetSessions(), resp.GetNextPageToken(), err
		})

		for m, err := range matches {
			if err != nil {
				yield(nil, fmt.Errorf("search sessions: %w", err))
				return
			}
			if !yield(foundSession(m), nil) {
				return
			}
		}

		if unreadable > 0 {
			yield(nil, fmt.Errorf("%w: %d sessions were not searched, because their encryption key is missing", conn.ErrUnavailable, unreadable))
		}
	}
}

func (s *Service) searchPage(ctx context.Context, o *SearchOptions, token string) (*pb.SearchSessionsResponse, error) {
	if len(o.Device) > maxDeviceBytes {
		return nil, tooLarge("device", len(o.Device), maxDeviceBytes)
	}

	err := checkFieldLengths(
		namedField{"type", string(o.Type)}, namedField{"ip_range", o.IPRange}, namedField{"user_id", o.UserID}, namedField{"service", o.Service},
	)
	if err != nil {
		return nil, err
	}

	return s.admin().Search(ctx, &pb.SearchSessionsRequest{
		Type: string(o.Type), Device: o.Device, IpRange: o.IPRange, UserId: o.UserID, Service: o.Service,
		CreatedBefore: conn.Timestamp(o.CreatedBefore), CreatedAfter: conn.Timestamp(o.CreatedAfter),
		Suspicious: o.Suspicious, Impersonated: o.Impersonated,
		PageSize: searchPageSize, PageToken: token,
	})
}

func foundSession(m *pb.Session) *Session {
	return &Session{
		ID: m.SessionId, UserID: m.UserId, Type: Type(m.Type), CreatedAt: conn.TimeOf(m.CreatedAt), LastSeenAt: conn.TimeOf(m.LastSeenAt),
		ExpiresAt: conn.TimeOf(m.ExpiresAt), RefreshExpiresAt: conn.TimeOf(m.RefreshExpiresAt), IdleTimeout: conn.Seconds(m.IdleTimeout),
		IP: m.Ip, OtherIP: m.OtherIp, IPBinding: IPBinding(m.IpBinding), DeviceBinding: m.DeviceBinding, Login: m.Login,
		Service: m.Service, Impersonator: m.Impersonator, Flagged: m.Flagged, StepUpRequired: m.StepUpRequired, LoginIP: m.LoginIp,
		Device: values(m.Device), LoginDevice: values(m.LoginDevice),
	}
}
