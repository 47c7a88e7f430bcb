package sessions

import (
	"context"
	"fmt"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Query selects the sessions that meet all its conditions. Type, Device, CreatedBefore and IPRange select the same
// sessions as in a Filter.
type Query struct {
	Type                             Type
	Device, IPRange, UserID, Service string
	CreatedBefore, CreatedAfter      time.Time
	// Suspicious selects sessions that are flagged or require step-up authentication. Impersonated selects sessions that have an
	// impersonator.
	Suspicious, Impersonated bool
	// PageSize is 100 by default. Values up to 1000 are accepted, but a page never has more than 500 sessions.
	PageSize uint32
	// From is Page.Next of the previous page.
	From string
}

// Page is one page of the results of Search.
type Page struct {
	Sessions []Session
	// Next is the cursor to pass as Query.From. It is empty on the last page. Earlier pages can be short or empty.
	Next string
	// Unreadable is the number of sessions that could not be checked because their encryption key is missing.
	Unreadable int
	// Total is the number of sessions on all pages. It is set only on the first page, and only if the query filters by nothing but
	// Type. Otherwise it is -1.
	Total int
}

// Search returns a page of the active sessions of all users, without their attributes.
func (s *Sessions) Search(ctx context.Context, query Query) (Page, error) {
	req := &pb.SearchSessionsRequest{
		Type: string(query.Type), Device: query.Device, IpRange: query.IPRange, UserId: query.UserID, Service: query.Service,
		Suspicious: query.Suspicious, Impersonated: query.Impersonated, PageSize: query.PageSize, PageToken: query.From,
		CreatedBefore: conn.Timestamp(query.CreatedBefore), CreatedAfter: conn.Timestamp(query.CreatedAfter),
	}

	err := checkFieldLengths(
		namedField{"type", req.Type}, namedField{"ip_range", req.IpRange}, namedField{"user_id", req.UserId}, namedField{"service", req.Service}, namedField{"page_token", req.PageToken},
	)
	if len(req.Device) > maxDeviceBytes {
		err = tooLarge("device", len(req.Device), maxDeviceBytes)
	}
	if err != nil {
		return Page{}, err
	}

	resp, err := s.admin().Search(ctx, req)
	if err != nil {
		return Page{}, fmt.Errorf("search sessions: %w", err)
	}

	page := Page{Next: resp.NextPageToken, Unreadable: int(resp.Unreadable), Total: -1}
	if resp.Total != nil {
		page.Total = int(*resp.Total)
	}

	for _, m := range resp.Sessions {
		found := Session{
			ID: m.SessionId, UserID: m.UserId, Type: Type(m.Type), CreatedAt: conn.TimeOf(m.CreatedAt), LastSeenAt: conn.TimeOf(m.LastSeenAt),
			ExpiresAt: conn.TimeOf(m.ExpiresAt), RefreshExpiresAt: conn.TimeOf(m.RefreshExpiresAt), IdleTimeout: duration(m.IdleTimeout),
			IP: m.Ip, OtherIP: m.OtherIp, IPBinding: IPBinding(m.IpBinding), DeviceBinding: m.DeviceBinding, Login: m.Login,
			Service: m.Service, Impersonator: m.Impersonator, Flagged: m.Flagged, StepUpRequired: m.StepUpRequired, LoginIP: m.LoginIp,
			Device: values(m.Device), LoginDevice: values(m.LoginDevice),
		}
		page.Sessions = append(page.Sessions, found)
	}

	return page, nil
}
