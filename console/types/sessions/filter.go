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

// scanTime is how long a count, sweep or long search keeps starting new calls. The last call must finish before the request times
// out.
const scanTime = 6 * time.Second

var (
	searchFields = form.Fields{
		{Name: "type", Label: "Type", Choices: []string{"", "web", "mobile", "api"}},
		{Name: "device", Label: "Device contains"},
		{Name: "ip_range", Label: "Address or prefix"},
		{Name: "created_before", Label: "Older than"},
		{Name: "created_after", Label: "Newer than"},
		{Name: "service", Label: "Service"},
		{Name: "suspicious", Label: "Only suspicious", Choices: form.Switch()},
		{Name: "impersonated", Label: "Only impersonated", Choices: form.Switch()},
	}
	sweepFields = searchFields.Only("type", "device", "ip_range", "created_before")
)

// readFilter copies the form's conditions into req. It returns them with ages converted to absolute times.
func readFilter(r *page.Request, fields form.Fields, req proto.Message) (url.Values, error) {
	given := fields.Changed(url.Values{"suspicious": {"false"}, "impersonated": {"false"}}, r.Values)
	for _, name := range []string{"created_before", "created_after"} {
		if age, err := page.ParseDuration(given.Get(name)); err == nil && age >= 0 {
			given.Set(name, r.Now.Add(-age).UTC().Format(time.RFC3339))
		}
	}
	return given, fields.Fill(req, given)
}

func find(r *page.Request) (any, error) {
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
	if len(given) > 0 && len(sweepFields.Changed(nil, given)) == len(given) {
		d.Sweep = "session-sweep?" + given.Encode()
	}

	return d, nil
}

// search loads one page of results. The first page makes a single call, which scans a limited number of sessions. Later pages keep
// calling until they are full or scanTime has passed.
func (d *listing) search(r *page.Request, req *pb.SearchSessionsRequest) error {
	more := func(ctx context.Context) error {
		req.PageSize = uint32(pageSize - len(d.Sessions))
		req.PageToken = d.Next
		m, err := pb.NewSessionsClient(r.Conn).Search(ctx, req)
		if err == nil {
			d.Sessions, d.Next, d.Total = append(d.Sessions, m.Sessions...), m.NextPageToken, int(m.GetTotal())
			d.Unreadable += m.Unreadable
		}
		return err
	}

	first := d.Next == ""
	r.Need(more)
	d.addSigns(r)
	if err := r.Wait(); err != nil || first {
		return err
	}

	for d.Short() && time.Since(r.Now) < scanTime {
		ctx, cancel := context.WithTimeout(r.Context(), page.Patience)
		err := more(ctx)
		if cancel(); err != nil {
			r.Miss("further sessions", page.Message(err))
			break
		}
	}
	return nil
}

// Short reports whether a search has stopped before its page was full.
func (d *listing) Short() bool { return d.Next != "" && len(d.Sessions) < pageSize }

// progress is the sum of the calls of a sweep.
type progress struct {
	matched, unreadable uint64
	Percent             float64
	// Rest is the form that continues an unfinished sweep.
	Rest url.Values
}

// scan continues a sweep until it is complete, fails or has taken scanTime. It leaves its position in req.Next.
func scan(r *page.Request, req *pb.RevokeMatchingRequest) (p progress, _ error) {
	for {
		m, err := pb.NewSessionsClient(r.Conn).RevokeMatching(r.Context(), req)
		if err != nil {
			return p, err
		}

		p.matched += uint64(m.Revoked)
		p.unreadable += uint64(m.Unreadable)
		if req.Next, p.Percent = m.Next, m.Percent; req.Next == "" || time.Since(r.Now) >= scanTime {
			return p, nil
		}
	}
}

func (p progress) skipped() string {
	if p.unreadable == 0 {
		return ""
	}
	return " Skipped " + count(p.unreadable) + " that this node cannot decrypt."
}

func sweepForm(*page.Request) (any, error) { return sweepFields, nil }

func planSweep(r *page.Request) (page.Plan, error) {
	req := &pb.RevokeMatchingRequest{DryRun: true}
	given, err := readFilter(r, sweepFields, req)
	if err != nil {
		return page.Plan{}, err
	}

	found := r.Get("counted") // the plan is made again before the sweep, which needs the time
	if found == "" {
		p, err := scan(r, req)
		if err != nil {
			return page.Plan{}, err
		}

		if found = "The filter matches " + count(p.matched); req.Next != "" {
			found += fmt.Sprintf(" in the first %s of all sessions, so about %s in total", page.Percent(p.Percent/100), page.Short(float64(p.matched)*100/p.Percent))
		}
		found += "." + p.skipped()
	}

	given.Set("counted", found)
	return page.Plan{
		Title: "End all sessions that match", Command: form.Command("session sweep", sweepFields.Flags(req)), Button: "End sessions", Name: "end sessions",
		Steps:  []string{found, "Matching sessions that begin after this count can end too.", "Their users must log in again. This cannot be undone."},
		Values: given,
	}, nil
}

func sweep(r *page.Request) (page.Done, error) {
	req := &pb.RevokeMatchingRequest{Next: r.Get("next")}
	if _, err := readFilter(r, sweepFields, req); err != nil {
		return page.Done{}, err
	}

	before, err := r.Uint("ended")
	if err != nil {
		return page.Done{}, err
	}

	p, err := scan(r, req)
	if err != nil && p.matched == 0 {
		return page.Done{}, err
	}

	done := page.Done{Message: "Ended " + count(before+p.matched) + "." + p.skipped(), Command: form.Command("session sweep", sweepFields.Flags(req))}
	if err != nil {
		done.Message += " Then a call failed: " + page.Message(err)
	}

	if req.Next != "" {
		p.Rest = maps.Clone(r.Values) // with the confirmation
		p.Rest.Set("next", req.Next)
		p.Rest.Set("ended", fmt.Sprint(before+p.matched))
		done.Show = p
		done.To = "session-sweep"
	}
	return done, nil
}
