package sessions

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// scanBudget is how long a count, bulk revocation or search keeps starting new calls. It leaves time for the last call to finish
// before the HTTP request times out.
const scanBudget = 6 * time.Second

var (
	searchFields = form.Fields{
		{Name: "type", Label: "Type", Choices: []string{"", "web", "mobile", "api"}},
		{Name: "device", Label: "Device contains"},
		{Name: "ip_range", Label: "Address or prefix"},
		{Name: "created_before", Label: "Older than"},
		{Name: "created_after", Label: "Newer than"},
		{Name: "service", Label: "Service"},
		{Name: "suspicious", Label: "Only suspicious", Choices: form.BoolChoices()},
		{Name: "impersonated", Label: "Only impersonated", Choices: form.BoolChoices()},
	}
	sweepFields = searchFields.Only("type", "device", "ip_range", "created_before")
)

// readFilter copies the form's conditions into req. It also returns those conditions, with ages such as 24h converted to absolute times.
func readFilter(r *page.Request, fields form.Fields, req proto.Message) (url.Values, error) {
	given := fields.Changed(url.Values{"suspicious": {"false"}, "impersonated": {"false"}}, r.Values)
	for _, name := range []string{"created_before", "created_after"} {
		if age, err := page.ParseDuration(given.Get(name)); err == nil && age >= 0 {
			given.Set(name, r.Now.Add(-age).UTC().Format(time.RFC3339))
		}
	}
	return given, fields.Fill(req, given)
}

// loadSearch loads the search page. It returns a nil listing if the viewer may not search all sessions.
func loadSearch(r *page.Request) (any, error) {
	if !r.Principal.MayAll(access.Admin, access.Sessions, "") {
		return (*listing)(nil), nil
	}

	d := &listing{Next: r.Get("cursor")}
	req := &pb.SearchSessionsRequest{}
	given, err := readFilter(r, searchFields, req)
	if err == nil {
		err = d.search(r, req)
	}
	if err != nil { // keep the form on the page
		return &listing{SearchError: page.Message(err)}, nil
	}
	// Offer a bulk revocation only if RevokeMatching supports every condition of the search.
	if len(given) > 0 && len(sweepFields.Changed(nil, given)) == len(given) {
		d.Sweep = "session-sweep?" + given.Encode()
	}

	return d, nil
}

// search loads one page of results. For the first page it makes a single call, which scans a limited number of sessions. For a
// later page it repeats the call until the page is full or scanBudget has passed.
func (d *listing) search(r *page.Request, req *pb.SearchSessionsRequest) error {
	fetchMore := func(ctx context.Context) error {
		req.PageSize = uint32(pageSize - len(d.Sessions))
		req.PageToken = d.Next
		resp, err := pb.NewSessionsClient(r.Conn).Search(ctx, req)
		if err == nil {
			d.Sessions, d.Next, d.Total = append(d.Sessions, resp.Sessions...), resp.NextPageToken, int(resp.GetTotal())
			d.Unreadable += resp.Unreadable
		}
		return err
	}

	first := d.Next == ""
	r.GoRequired(fetchMore)
	d.addSignals(r)
	if err := r.Wait(); err != nil || first {
		return err
	}

	for d.Short() && time.Since(r.Now) < scanBudget {
		ctx, cancel := context.WithTimeout(r.Context(), page.LoadTimeout)
		err := fetchMore(ctx)
		if cancel(); err != nil {
			r.AddMissing("further sessions", page.Message(err))
			break
		}
	}
	return nil
}

// Short reports whether a search has stopped before its page was full.
func (d *listing) Short() bool { return d.Next != "" && len(d.Sessions) < pageSize }

// progress accumulates the results of the RevokeMatching calls of a bulk revocation.
type progress struct {
	matched, unreadable uint64
	Percent             float64
	// Rest is the form that continues an unfinished sweep.
	Rest url.Values
}

// runSweep calls RevokeMatching until it has covered all sessions, fails or exceeds scanBudget. It leaves the cursor in req.Next.
func runSweep(r *page.Request, req *pb.RevokeMatchingRequest) (p progress, _ error) {
	for {
		resp, err := pb.NewSessionsClient(r.Conn).RevokeMatching(r.Context(), req)
		if err != nil {
			return p, err
		}

		p.matched += uint64(resp.Revoked)
		p.unreadable += uint64(resp.Unreadable)
		if req.Next, p.Percent = resp.Next, resp.Percent; req.Next == "" || time.Since(r.Now) >= scanBudget {
			return p, nil
		}
	}
}

// skipped returns a sentence about the sessions that could not be decrypted, or "" if there were none.
func (p progress) skipped() string {
	if p.unreadable == 0 {
		return ""
	}
	return " Skipped " + formatSessionCount(p.unreadable) + " that this node cannot decrypt."
}

func sweepForm(*page.Request) (any, error) { return sweepFields, nil }

func planSweep(r *page.Request) (page.Plan, error) {
	req := &pb.RevokeMatchingRequest{DryRun: true}
	given, err := readFilter(r, sweepFields, req)
	if err != nil {
		return page.Plan{}, err
	}

	summary := r.Get("counted") // planning runs again on confirmation; reuse the count to save the time budget
	if summary == "" {
		p, err := runSweep(r, req)
		if err != nil {
			return page.Plan{}, err
		}

		if summary = "The filter matches " + formatSessionCount(p.matched); req.Next != "" {
			summary += fmt.Sprintf(" in the first %s of all sessions, so about %s in total", page.Percent(p.Percent/100), page.Short(float64(p.matched)*100/p.Percent))
		}
		summary += "." + p.skipped()
	}

	given.Set("counted", summary)
	return page.Plan{
		Title: "End all sessions that match", Command: form.Command("session sweep", sweepFields.Flags(req)), Button: "End sessions", Name: "end sessions",
		Steps:  []string{summary, "Matching sessions that begin after this count can end too.", "Their users must log in again. This cannot be undone."},
		Values: given,
	}, nil
}

// sweep revokes the sessions that match the form's filter. If it does not finish, it returns a form that continues from the cursor.
func sweep(r *page.Request) (page.Done, error) {
	req := &pb.RevokeMatchingRequest{Next: r.Get("next")}
	if _, err := readFilter(r, sweepFields, req); err != nil {
		return page.Done{}, err
	}

	alreadyEnded, err := r.Uint("ended")
	if err != nil {
		return page.Done{}, err
	}

	p, err := runSweep(r, req)
	if err != nil && p.matched == 0 {
		return page.Done{}, err
	}

	done := page.Done{Message: "Ended " + formatSessionCount(alreadyEnded+p.matched) + "." + p.skipped(), Command: form.Command("session sweep", sweepFields.Flags(req))}
	if err != nil {
		done.Message += " Then a call failed: " + page.Message(err)
	}

	if req.Next != "" {
		p.Rest = maps.Clone(r.Values) // includes the confirmation fields, so the user is not asked again
		p.Rest.Set("next", req.Next)
		p.Rest.Set("ended", fmt.Sprint(alreadyEnded+p.matched))
		done.Show = p
		done.To = "session-sweep"
	}
	return done, nil
}
