package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestAttributesChangeOnlyFromTheCurrentVersion(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	set := func(version uint64, text string) fsm.Result {
		return s.do(OpSetAttributes, &SetAttributesRequest{l.Key, version, []byte(text)})
	}

	s.rejected(set(1, "of nothing"), fsm.Conflict)
	if v := into[Version](s, set(0, "one")).V; v != 1 {
		t.Errorf("version %d, want 1", v)
	}

	s.emitted(Event{Kind: EventChanged, Session: l.Key})
	s.rejected(set(0, "by one who saw nothing"), fsm.Conflict)
	s.emitted()
	if v := into[Version](s, set(1, "two")).V; v != 2 {
		t.Errorf("version %d, want 2", v)
	}

	s.rejected(set(1, "by one who is late"), fsm.Conflict)
	s.rejected(set(3, "by one who guesses"), fsm.Conflict)
	if i := s.get(l.Key); i.Version != 2 || string(i.Attributes) != "two" {
		t.Errorf("version %d is %q, want version 2, \"two\"", i.Version, i.Attributes)
	}

	if v := into[Version](s, set(2, "")).V; v != 3 { // empty attributes also have a version
		t.Errorf("version %d, want 3", v)
	}
	if i := s.get(l.Key); i.Version != 3 || len(i.Attributes) != 0 {
		t.Errorf("version %d is %q, want version 3, empty", i.Version, i.Attributes)
	}

	s.revoke(LoggedOut, l)
	s.rejected(set(3, "after the end"), fsm.NotFound)
	if n := s.keys()[prefixAttributes]; n != 0 {
		t.Errorf("attributes are left after the session ended")
	}

	s.check()
}

func TestAttributesOfExpiredSessionCannotBeChanged(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(q *CreateRequest) { q.Attributes = []byte("one") })
	s.now += fsm.Time(30 * minute)
	s.rejected(s.do(OpSetAttributes, &SetAttributesRequest{l.Key, 1, []byte("two")}), fsm.NotFound)

	i := into[Info](s, s.query(OpValidate, &ValidateRequest{Session: l.Key, Token: l.access, Attributes: true}))
	if i.Verdict != IdleTooLong || len(i.Attributes) != 0 {
		t.Errorf("got %+v, want IdleTooLong without attributes", i)
	}
}

func TestMarkFlagsStepsUpOrEndsASession(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", remembered)
	mark := func(signal RiskSignal, act RiskAction, profile string) bool {
		return into[Done](s, s.do(OpMark, &MarkRequest{l.Key, signal, act, []byte(profile)})).Found
	}
	marked := func(signal RiskSignal) Event { return Event{Kind: EventMarked, Session: l.Key, Mark: signal} }
	changed := Event{Kind: EventChanged, Session: l.Key}

	if !mark(NetworkChanged, Flag, "") {
		t.Error("not found")
	}
	s.emitted(marked(NetworkChanged), changed)
	if i := s.validate(l.Key, l.access); i.Verdict != Valid || !i.Flagged || i.StepUp || string(i.Profile) != "sealed ada" {
		t.Errorf("flagged: %+v", i)
	}

	mark(DeviceChanged, RequireStepUp, "elsewhere")
	s.emitted(marked(DeviceChanged), changed)
	if i := s.validate(l.Key, l.access); i.Verdict != StepUp || !i.StepUp || string(i.Profile) != "elsewhere" {
		t.Errorf("after a required step-up: %+v", i)
	}
	mark(TwoNetworks, Flag, "")
	s.emitted(marked(TwoNetworks), changed)
	mark(Burst, Flag, "")
	s.verdict(l, l.access, StepUp) // a flag does not cancel the step-up
	s.refresh(l, l.refresh)
	s.verdict(l, l.access, StepUp) // a refresh does not cancel it either
	if v := s.rotate(l, l.access, false); v != Valid {
		t.Errorf("rotation without authentication: verdict %d", v)
	}
	s.verdict(l, l.access, StepUp) // nor does a rotation without authentication
	if v := s.rotate(l, l.access, true); v != Valid {
		t.Errorf("rotation with authentication: verdict %d", v)
	}
	if i := s.validate(l.Key, l.access); i.Verdict != Valid || i.StepUp || i.Flagged {
		t.Errorf("after the step-up: %+v", i)
	}

	if !mark(Burst, EndSession, "") {
		t.Error("not found")
	}
	s.emitted(marked(Burst), Event{Kind: EventEnded, Session: l.Key, Reason: Suspicious})
	s.ended(l, Suspicious)
	if mark(Burst, Flag, "") {
		t.Error("mark found a session that has ended")
	}
	s.emitted()
	s.check()
}

// An operator who has looked at a session can remove its flag. A required step-up stays, because only the user can do
// it.
func TestAmendRemovesTheFlagButNotTheStepUp(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	amend := func(q AmendRequest) bool {
		q.Session = l.Key
		return into[Done](s, s.do(OpAmend, &q)).Found
	}

	s.do(OpMark, &MarkRequest{Session: l.Key, Signal: DeviceChanged, Action: RequireStepUp, Profile: []byte("elsewhere")})
	if !amend(AmendRequest{Profile: []byte("two addresses")}) {
		t.Error("not found")
	}

	if i := s.get(l.Key); !i.Flagged || string(i.Profile) != "two addresses" {
		t.Errorf("after a change of the profile: %+v", i)
	}

	amend(AmendRequest{Unflag: true})
	s.emitted(Event{Kind: EventChanged, Session: l.Key})
	if i := s.get(l.Key); i.Flagged || !i.StepUp || string(i.Profile) != "two addresses" {
		t.Errorf("after the flag was removed: %+v", i)
	}

	s.revoke(LoggedOut, l)
	if amend(AmendRequest{Unflag: true}) {
		t.Error("amend found a session that has ended")
	}

	s.check()
}
