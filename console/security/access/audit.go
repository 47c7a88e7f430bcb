package access

import (
	"cmp"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

const recordsPerPage = 50

// parsePastTime parses a form field as an RFC 3339 time or as a duration before now. It returns nil for an empty field.
func parsePastTime(r *page.Request, name string) (*timestamppb.Timestamp, error) {
	if r.Get(name) == "" {
		return nil, nil
	}
	if at, err := time.Parse(time.RFC3339, r.Get(name)); err == nil {
		return timestamppb.New(at), nil
	}

	d, err := r.Duration(name)
	if err != nil {
		return nil, page.Invalidf("%s: use a duration such as 24h, or a time such as 2030-01-31T09:00:00Z", name)
	}
	return timestamppb.New(r.Now.Add(-d)), nil
}

// listRecords loads a page of the audit log. The page has no live updates, because reading the log adds a record to it.
func listRecords(r *page.Request) (any, error) {
	since, sinceErr := parsePastTime(r, "since")
	until, untilErr := parsePastTime(r, "until")
	if err := cmp.Or(sinceErr, untilErr); err != nil {
		return nil, err
	}

	list, err := page.Load(r, pb.NewAuditClient(r.Conn).ListRecords, &pb.ListRecordsRequest{
		Kind: r.Get("kind"), Who: r.Get("who"), Area: r.Get("area"), Operation: r.Get("operation"), Target: r.Get("target"),
		Subject: r.Get("subject"), Outcome: r.Get("outcome"), RecordedAfter: since, RecordedBefore: until,
		PageSize: recordsPerPage, PageToken: r.Get("cursor"),
	})

	return struct {
		*pb.ListRecordsResponse
		Command string
	}{list, command(r, []string{"audit", "export"}, "kind", "who", "area", "operation", "target", "subject", "outcome", "since", "until")}, err
}

func showRetention(r *page.Request) (any, error) {
	return page.Load(r, pb.NewAuditClient(r.Conn).GetRetention, &pb.GetRetentionRequest{})
}

func retentionCommand(r *page.Request) string {
	return command(r, []string{"audit", "retention"}, "days")
}

func planRetention(r *page.Request) (page.Plan, error) {
	_, err := r.Uint("days")
	return page.Plan{
		Title: "Keep audit records for " + r.Get("days") + " days", Steps: []string{"Older records are deleted. This cannot be undone."},
		Command: retentionCommand(r), Button: "Set retention", Name: "audit",
	}, err
}

func setRetention(r *page.Request) (page.Done, error) {
	days, err := r.Uint("days")
	if err == nil {
		_, err = pb.NewAuditClient(r.Conn).SetRetention(r.Context(), &pb.SetRetentionRequest{Days: uint32(min(days, math.MaxUint32))})
	}
	return page.Done{Message: "Records are now kept for " + r.Get("days") + " days.", Command: retentionCommand(r)}, err
}
