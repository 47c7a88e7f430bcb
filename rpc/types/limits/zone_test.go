package limits

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestPolicyTimeZoneIsSetAndCleared(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := createYearlyPolicies(t, c, 10)
	api := pb.NewPoliciesClient(c.Conn)
	p, err := api.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], TimeZone: proto.String("Europe/Zurich")})
	if err != nil || p.TimeZone != "Europe/Zurich" || p.Calendar != "year" {
		t.Fatalf("UpdatePolicy = %v, %v; want a yearly policy in Europe/Zurich", p, err)
	}

	for left := uint32(9); left > 7; left-- {
		resp, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a"})
		if err != nil || resp.RemainingQuota != left || resp.Limits[0].Calendar != "year" {
			t.Errorf("%v, %v; want %d left", resp, err, left)
		}
	}

	if p, err = api.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], Calendar: proto.String(""), TimeWindow: proto.Float64(60)}); err != nil || p.TimeZone != "" {
		t.Errorf("UpdatePolicy without a calendar = %v, %v; want no time zone", p, err)
	}
}

func TestInvalidTimeZonesAreRejected(t *testing.T) {
	s, _ := newPolicies(t)
	req := &pb.CreatePolicyRequest{Name: "a", Algorithm: "fixed_window", RateLimit: 1}
	for _, tt := range []struct{ calendar, zone string }{{"day", "Europe/Zuerich"}, {"day", "Local"}, {"day", "localtime"}, {"day", "posix/Europe/Zurich"}, {"day", "../zoneinfo"}, {"hour", "Europe/Zurich"}, {"", "Europe/Zurich"}} {
		if req.Calendar, req.TimeZone = tt.calendar, tt.zone; tt.calendar == "" {
			req.TimeWindow = 60
		}
		if _, err := s.CreatePolicy(t.Context(), req); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s in %s: got error %v, want INVALID", tt.calendar, tt.zone, err)
		}
	}
}
