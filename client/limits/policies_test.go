package limits

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// wantAllFieldsSet fails if the API has a field that the SDK cannot set.
func wantAllFieldsSet(t *testing.T, m proto.Message) {
	t.Helper()
	fields := m.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if !m.ProtoReflect().Has(fields.Get(i)) {
			t.Errorf("%s is not set", fields.Get(i).FullName())
		}
	}
}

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
	wantAllFieldsSet(t, want)

	cfg := policyFromProto(stored).PolicyConfig
	if err := checkWindow(cfg.Window); err != nil {
		t.Error(err)
	}
	if got := cfg.toProto("copy"); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestUpdateSendsExactlyTheGivenFields(t *testing.T) {
	all := &UpdatePolicyOptions{
		Name: new("new"), Limit: new(uint32(5)), Window: new(1500 * time.Millisecond), Algorithm: new(LeakyBucket), Burst: new(uint32(0)),
		Calendar: new(CalendarDay), TimeZone: new("UTC"), Scope: new(ScopeIP), Resource: new(""), Priority: new(int32(-3)),
		Disabled: new(true), Shadow: new(true), RolloutPercent: new(uint32(10)), OnUnavailable: new(FailOpen),
		Description: new("text"), IfRevision: 7,
	}
	want := &limitspb.UpdatePolicyRequest{
		Name: new("new"), RateLimit: new(uint32(5)), TimeWindow: new(1.5), Algorithm: new("leaky_bucket"), BurstCapacity: new(uint32(0)),
		Calendar: new("day"), TimeZone: new("UTC"), Scope: new("ip"), Resource: new(""), Priority: new(int32(-3)),
		Active: new(false), Shadow: new(true), RolloutPercent: new(uint32(10)), OnUnavailable: new("allow"),
		Description: new("text"), ExpectedRevision: 7, PolicyId: "old",
	}
	wantAllFieldsSet(t, want)

	if got := all.toProto("old"); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if got := new(UpdatePolicyOptions).toProto("old"); !proto.Equal(got, &limitspb.UpdatePolicyRequest{PolicyId: "old"}) {
		t.Errorf("got %v, want only the policy", got)
	}
}

func TestDurationsAreNeverRounded(t *testing.T) {
	l := &Service{} // has no connection, so a call that is not rejected panics
	window := 1500 * time.Microsecond

	_, createErr := l.CreatePolicy(t.Context(), "api", PolicyConfig{Limit: 1, Window: window})
	_, updateErr := l.UpdatePolicy(t.Context(), "api", &UpdatePolicyOptions{Window: &window})
	_, reserveErr := l.Reserve(t.Context(), Request{Client: "alice"}, &ReserveOptions{TTL: 1500 * time.Millisecond})

	for call, err := range map[string]error{"CreatePolicy": createErr, "UpdatePolicy": updateErr, "Reserve": reserveErr} {
		if !errors.Is(err, conn.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", call, err)
		}
	}
}
