package sessions

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// device describes the device of a session in a few words, without the fields that identify it.
func device(s *pb.Session) string {
	var words []string
	fields := s.Device.GetFields()
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if text := fields[name].GetStringValue(); text != "" && name != "id" && name != "fingerprint" {
			words = append(words, text)
		}
	}
	return fmt.Sprintf("%.120s", cmp.Or(strings.Join(words, " · "), "Unnamed device"))
}

// listing is the template data of the pages that show sessions. Each page sets only the fields that it displays.
type listing struct {
	Sessions, Ended []*pb.Session
	Next            string // cursor of the next page, or ""
	Total           int
	Unreadable      uint32 // sessions that the node could not decrypt
	Sweep           string // the URL of the form that revokes all matching sessions; "" if the filter is unsupported there
	SearchError     string // why a search has failed
	signals         *pb.ListSignsResponse
}

func (d *listing) addSignals(r *page.Request) {
	if r.Principal.MayAll(access.Read, access.Sessions, "") {
		r.Go("the suspicious events", loadSignals(r, &d.signals))
	}
}

// Signs returns the recent risk signals of a session.
func (d *listing) Signs(id string) (list []*pb.SessionSign) {
	for _, s := range d.signals.GetSigns() {
		if s.SessionId == id {
			list = append(list, s)
		}
	}
	return list
}

func loadUser(r *page.Request) (any, error) {
	skip, err := r.Uint("cursor")
	if err != nil {
		return nil, err
	}

	d, req, sessions := &listing{}, &pb.ListSessionsRequest{UserId: r.Text("user")}, pb.NewSessionsClient(r.Conn)
	r.Title = "Sessions of " + req.UserId

	r.GoRequired(func(ctx context.Context) error {
		resp, err := sessions.List(ctx, req)
		d.Sessions, d.Total = resp.GetSessions(), len(resp.GetSessions())
		return err
	})

	r.Go("the ended sessions", func(ctx context.Context) error {
		resp, err := sessions.History(ctx, req)
		d.Ended = resp.GetSessions()
		return err
	})

	d.addSignals(r)
	err = r.Wait()
	r.Expensive = d.Total > pageSize // every load reads all of the user's sessions
	slices.SortStableFunc(d.Sessions, func(a, b *pb.Session) int { return b.CreatedAt.AsTime().Compare(a.CreatedAt.AsTime()) })
	slices.SortStableFunc(d.Ended, func(a, b *pb.Session) int { return b.EndedAt.AsTime().Compare(a.EndedAt.AsTime()) })

	if d.Sessions = d.Sessions[min(skip, uint64(d.Total)):]; len(d.Sessions) > pageSize {
		d.Sessions, d.Next = d.Sessions[:pageSize], strconv.FormatUint(skip+pageSize, 10)
	}
	return d, err
}

func loadSession(r *page.Request) (any, error) {
	if r.Get("reveal") != "" {
		r.Live = "" // no live updates, so that attributes are revealed only once per user request
	}

	d := &listing{}
	d.addSignals(r)
	s, err := page.Load(r, pb.NewSessionsClient(r.Conn).Get, &pb.GetSessionRequest{SessionId: r.Get("id")})
	d.Sessions = []*pb.Session{s}
	return d, err
}

// formatSessionCount returns "1 session" or "n sessions".
func formatSessionCount(n uint64) string {
	if n == 1 {
		return "1 session"
	}
	return page.Number(n) + " sessions"
}

func revokeSession(r *page.Request) (page.Done, error) {
	resp, err := pb.NewSessionsClient(r.Conn).Revoke(r.Context(), &pb.RevokeSessionRequest{SessionId: r.Get("id")})
	return page.Done{Message: "Ended " + formatSessionCount(uint64(resp.GetRevoked())) + ".", Command: form.Command("session revoke", nil, r.Get("id"))}, err
}

func requireStepUp(r *page.Request) (page.Done, error) {
	_, err := pb.NewSuspiciousSessionsClient(r.Conn).RequireStepUp(r.Context(), &pb.RequireStepUpRequest{SessionId: r.Get("id")})
	return page.Done{Message: "The session is invalid until its user authenticates again.", Command: form.Command("session require-step-up", nil, r.Get("id"))}, err
}

func clearFlag(r *page.Request) (page.Done, error) {
	_, err := pb.NewSessionsClient(r.Conn).ClearFlag(r.Context(), &pb.ClearSessionFlagRequest{SessionId: r.Get("id")})
	return page.Done{Message: "Cleared the flag.", Command: form.Command("session clear-flag", nil, r.Get("id"))}, err
}

func planRevokeUser(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title: "End all sessions of " + r.Text("user"), Command: form.Command("session revoke-user", nil, r.Text("user")), Button: "End all sessions",
		Steps: []string{"All access and refresh tokens of the user become invalid at once.", "The user can log in again."},
	}, nil
}

func revokeUser(r *page.Request) (page.Done, error) {
	resp, err := pb.NewSessionsClient(r.Conn).RevokeUser(r.Context(), &pb.RevokeUserRequest{UserId: r.Text("user")})
	return page.Done{Message: "Ended " + formatSessionCount(uint64(resp.GetRevoked())) + "."}, err
}
