package limits

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestPolicyConfigKeepsAllFields(t *testing.T) {
	stored := &limitspb.Policy{
		Algorithm: "leaky_bucket", RateLimit: 5, TimeWindow: 31622399.999, BurstCapacity: 2, Calendar: "day", TimeZone: "Europe/Zurich",
		Scope: "client+ip", Resource: "/a*", Priority: -3, Active: false, Shadow: true, RolloutPercent: 0,
		OnUnavailable: "deny", Description: "text",
	}
	want := &limitspb.CreatePolicyRequest{
		Algorithm: "leaky_bucket", RateLimit: 5, TimeWindow: 31622399.999, BurstCapacity: 2, Calendar: "day", TimeZone: "Europe/Zurich",
		Scope: "client+ip", Resource: "/a*", Priority: -3, Active: new(false), Shadow: true, RolloutPercent: new(uint32(0)),
		OnUnavailable: "deny", Description: "text", Name: "copy",
	}
	fake.RequireAllFields(t, want)

	cfg := policyFromProto(stored).PolicyConfig
	if got := cfg.toProto("copy"); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestUpdateSendsExactlyTheGivenFields(t *testing.T) {
	all := &UpdatePolicyOptions{
		Name: new("new"), Limit: new(uint32(5)), Window: new(1500 * time.Millisecond), Algorithm: new(LeakyBucket), Burst: new(uint32(0)),
		Calendar: new(CalendarDay), TimeZone: new("UTC"), Scope: new(ScopeIP), Resource: new(""), Priority: new(int32(-3)),
		Disabled: new(true), Shadow: new(true), RolloutPercent: new(uint32(10)), OnUnavailable: new(FailOpen),
		Description: new("text"), IfRevision: new(uint32(7)),
	}
	want := &limitspb.UpdatePolicyRequest{
		Name: new("new"), RateLimit: new(uint32(5)), TimeWindow: new(1.5), Algorithm: new("leaky_bucket"), BurstCapacity: new(uint32(0)),
		Calendar: new("day"), TimeZone: new("UTC"), Scope: new("ip"), Resource: new(""), Priority: new(int32(-3)),
		Active: new(false), Shadow: new(true), RolloutPercent: new(uint32(10)), OnUnavailable: new("allow"),
		Description: new("text"), ExpectedRevision: 7, PolicyId: "old",
	}
	fake.RequireAllFields(t, want)

	if got := all.toProto("old"); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if got := new(UpdatePolicyOptions).toProto("old"); !proto.Equal(got, &limitspb.UpdatePolicyRequest{PolicyId: "old"}) {
		t.Errorf("got %v, want only the policy", got)
	}
}

func TestWindowIsRoundedUpToMilliseconds(t *testing.T) {
	window := 1200 * time.Microsecond
	created := (&PolicyConfig{Window: window}).toProto("api")
	updated := (&UpdatePolicyOptions{Window: &window}).toProto("api")

	if created.GetTimeWindow() != 0.002 || updated.GetTimeWindow() != 0.002 {
		t.Errorf("got the windows %v and %v, want 0.002", created.GetTimeWindow(), updated.GetTimeWindow())
	}
}

func TestRevisionZeroIsAConditionThatFails(t *testing.T) {
	service := &Service{} // has no connection, so a call that is not rejected panics
	_, err := service.UpdatePolicy(t.Context(), "api", &UpdatePolicyOptions{IfRevision: new(uint32(0))})
	if !errors.Is(err, conn.ErrConflict) {
		t.Errorf("got %v, want ErrConflict", err)
	}
}
