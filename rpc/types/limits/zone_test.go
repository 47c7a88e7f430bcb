package limits

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestAPolicyCanHaveATimeZone(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	ids := yearly(t, c, 10)
	api := pb.NewPoliciesClient(c.Conn)
	p, err := api.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], TimeZone: proto.String("Europe/Zurich")})
	if err != nil || p.TimeZone != "Europe/Zurich" || p.Calendar != "year" {
		t.Fatalf("%v, %v", p, err)
	}

	for left := uint32(9); left > 7; left-- {
		r, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: "a"})
		if err != nil || r.RemainingQuota != left || r.Limits[0].Calendar != "year" {
			t.Errorf("%v, %v; want %d left", r, err, left)
		}
	}

	if p, err = api.UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[0], Calendar: proto.String(""), TimeWindow: proto.Float64(60)}); err != nil || p.TimeZone != "" {
		t.Errorf("without a calendar: %v, %v", p, err)
	}
}

func TestInvalidTimeZonesAreRejected(t *testing.T) {
	s, _ := newPolicies(t)
	q := &pb.CreatePolicyRequest{Name: "a", Algorithm: "fixed_window", RateLimit: 1}
	for _, tt := range []struct{ calendar, zone string }{{"day", "Europe/Zuerich"}, {"day", "Local"}, {"day", "localtime"}, {"day", "posix/Europe/Zurich"}, {"day", "../zoneinfo"}, {"hour", "Europe/Zurich"}, {"", "Europe/Zurich"}} {
		if q.Calendar, q.TimeZone = tt.calendar, tt.zone; tt.calendar == "" {
			q.TimeWindow = 60
		}
		if _, err := s.CreatePolicy(t.Context(), q); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s in %s: %v", tt.calendar, tt.zone, err)
		}
	}
}
