package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestSetAttributesRequiresCurrentVersion(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	set := func(version uint64, text string) fsm.Result {
		return s.do(OpSetAttributes, &SetAttributesRequest{l.Key, version, []byte(text)})
	}

	s.wantCode(set(1, "of nothing"), fsm.Conflict)
	if v := must[Version](s, set(0, "one")).V; v != 1 {
		t.Errorf("version %d, want 1", v)
	}

	s.wantEvents(Event{Kind: EventChanged, Session: l.Key})
	s.wantCode(set(0, "by one who saw nothing"), fsm.Conflict)
	s.wantEvents()
	if v := must[Version](s, set(1, "two")).V; v != 2 {
		t.Errorf("version %d, want 2", v)
	}

	s.wantCode(set(1, "by one who is late"), fsm.Conflict)
	s.wantCode(set(3, "by one who guesses"), fsm.Conflict)
	if i := s.get(l.Key); i.Version != 2 || string(i.Attributes) != "two" {
		t.Errorf("version %d is %q, want version 2, \"two\"", i.Version, i.Attributes)
	}

	if v := must[Version](s, set(2, "")).V; v != 3 { // empty attributes also have a version
		t.Errorf("version %d, want 3", v)
	}
	if i := s.get(l.Key); i.Version != 3 || len(i.Attributes) != 0 {
		t.Errorf("version %d is %q, want version 3, empty", i.Version, i.Attributes)
	}

	s.revoke(LoggedOut, l)
	s.wantCode(set(3, "after the end"), fsm.NotFound)
	if n := s.keysByPrefix()[prefixAttributes]; n != 0 {
		t.Errorf("attributes are still stored after the session ended")
	}

	s.check()
}

func TestAttributesOfExpiredSessionCannotBeChanged(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.Attributes = []byte("one") })
	s.now += fsm.Time(30 * minute)
	s.wantCode(s.do(OpSetAttributes, &SetAttributesRequest{l.Key, 1, []byte("two")}), fsm.NotFound)

	i := must[Info](s, s.query(OpValidate, &ValidateRequest{Session: l.Key, Token: l.access, Attributes: true}))
	if i.Verdict != IdleExpired || len(i.Attributes) != 0 {
		t.Errorf("got %+v, want IdleExpired without attributes", i)
	}
}

func TestMarkAppliesRiskAction(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", withRefreshTokens)
	mark := func(signal RiskSignal, act RiskAction, profile string) bool {
		return must[FoundResult](s, s.do(OpMark, &MarkRequest{l.Key, signal, act, []byte(profile)})).Found
	}
	marked := func(signal RiskSignal) Event { return Event{Kind: EventMarked, Session: l.Key, Signal: signal} }
	changed := Event{Kind: EventChanged, Session: l.Key}

	if !mark(NetworkChanged, Flag, "") {
		t.Error("Found = false for a live session, want true")
	}
	s.wantEvents(marked(NetworkChanged), changed)
	if i := s.validate(l.Key, l.access); i.Verdict != Valid || !i.Flagged || i.StepUp || string(i.Profile) != "sealed ada" {
		t.Errorf("validate after Flag = %+v, want valid and flagged", i)
	}

	mark(DeviceChanged, RequireStepUp, "elsewhere")
	s.wantEvents(marked(DeviceChanged), changed)
	if i := s.validate(l.Key, l.access); i.Verdict != StepUp || !i.StepUp || string(i.Profile) != "elsewhere" {
		t.Errorf("validate after RequireStepUp = %+v, want StepUp with the new profile", i)
	}
	mark(TwoNetworks, Flag, "")
	s.wantEvents(marked(TwoNetworks), changed)
	mark(Burst, Flag, "")
	s.wantVerdict(l, l.access, StepUp) // a flag does not cancel the step-up
	s.refresh(l, l.refresh)
	s.wantVerdict(l, l.access, StepUp) // a refresh does not cancel it either
	if v := s.rotate(l, l.access, false); v != Valid {
		t.Errorf("rotation without authentication: got verdict %d, want Valid", v)
	}
	s.wantVerdict(l, l.access, StepUp) // nor does a rotation without authentication
	if v := s.rotate(l, l.access, true); v != Valid {
		t.Errorf("rotation with authentication: got verdict %d, want Valid", v)
	}
	if i := s.validate(l.Key, l.access); i.Verdict != Valid || i.StepUp || i.Flagged {
		t.Errorf("validate after the step-up = %+v, want valid and unflagged", i)
	}

	if !mark(Burst, EndSession, "") {
		t.Error("Found = false for a live session, want true")
	}
	s.wantEvents(marked(Burst), Event{Kind: EventEnded, Session: l.Key, Reason: Suspicious})
	s.wantEnded(l, Suspicious)
	if mark(Burst, Flag, "") {
		t.Error("mark found a session that has ended")
	}
	s.wantEvents()
	s.check()
}

// An operator can clear a session's flag, but only the user can complete a required step-up.
func TestAmendClearsFlagButKeepsStepUp(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", nil)
	amend := func(req AmendRequest) bool {
		req.Session = l.Key
		return must[FoundResult](s, s.do(OpAmend, &req)).Found
	}

	s.do(OpMark, &MarkRequest{Session: l.Key, Signal: DeviceChanged, Action: RequireStepUp, Profile: []byte("elsewhere")})
	if !amend(AmendRequest{Profile: []byte("two addresses")}) {
		t.Error("Found = false for a live session, want true")
	}

	if i := s.get(l.Key); !i.Flagged || string(i.Profile) != "two addresses" {
		t.Errorf("get after a profile change = %+v, want flagged with the new profile", i)
	}

	amend(AmendRequest{Unflag: true})
	s.wantEvents(Event{Kind: EventChanged, Session: l.Key})
	if i := s.get(l.Key); i.Flagged || !i.StepUp || string(i.Profile) != "two addresses" {
		t.Errorf("get after Unflag = %+v, want unflagged with the step-up still required", i)
	}

	s.revoke(LoggedOut, l)
	if amend(AmendRequest{Unflag: true}) {
		t.Error("amend found a session that has ended")
	}

	s.check()
}
