package sessions

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// presented parses an access or a refresh token.
func presented(text string) (k sessions.Key, h sessions.Hash, err error) {
	t, err := parseAccess(text)
	if err != nil {
		t, err = sessiontoken.Parse(text, sessiontoken.Refresh, sessiontoken.Cluster{})
	}
	return sessions.DecodeKey(t.Session[:]), t.Secret.Hash(), err
}

func parseAccess(text string) (sessiontoken.Token, error) {
	return sessiontoken.Parse(text, sessiontoken.Access, sessiontoken.Cluster{})
}

func idOfSession(k sessions.Key) string {
	var id sessiontoken.ID
	copy(id[:], k.Append(nil))
	return id.String()
}

func userKeyOf(user string) sessions.UserKey {
	return sessions.NewUserKey(routing.Slot(user), user)
}

// Observe implements models.Observer: the log has the contents of saved sessions encrypted, the request has them as
// text.
func (s *model) Observe(op *history.Op, done []models.Execution) {
	var q sessions.SaveRequest
	if in := op.Input.(Op); in.Kind == KindSave && q.Decode(done[0].Call.Body) == nil {
		s.values[string(q.Sealed)] = in.Value
	}
}

// Query implements models.Model.
func (s *model) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	in := op.Input.(Op)
	var r result

	switch in.Kind {
	case KindValidate:
		k, h, err := presented(in.Token)
		if err != nil {
			return fsm.Result{}, false
		}

		l := s.all[k]
		i := &sessions.Info{Verdict: l.told(h, now)}
		if i.Verdict != sessions.UnknownToken && i.Verdict != sessions.RotatedAway {
			i.Session = k
			i.Reason = l.ended
		}

		if i.Verdict == sessions.Valid {
			i.Until = l.tokenEnd(h)
			i.Version = l.version
		}
		r = i
	case KindList:
		list := &sessions.Infos{}
		if u := s.users[userKeyOf(in.User)]; u != nil {
			for _, l := range u.live {
				if l.over(now) == 0 {
					list.List = append(list.List, sessions.Info{Session: l.key})
				}
			}
		}
		r = list
	case KindGet:
		i, err := s.about(in.Session, now)
		if err != nil {
			return fsm.Result{}, false
		}
		r = i
	case KindHistory:
		list := &sessions.Infos{}
		if u := s.users[userKeyOf(in.User)]; u != nil {
			for _, l := range u.past {
				list.List = append(list.List, sessions.Info{Session: l.key, Reason: l.ended})
			}

			for _, l := range u.live {
				if why := l.over(now); why != 0 {
					list.List = append(list.List, sessions.Info{Session: l.key, Reason: why})
				}
			}
		}

		slices.SortFunc(list.List, func(a, b sessions.Info) int { return cmp.Compare(a.Session.Number, b.Session.Number) })
		r = list
	case KindFind:
		h := savedHash(in.Token)
		found := &sessions.Saved{Token: h}

		if kept := s.saved[h]; kept != nil && !kept.dropped && kept.until > now {
			found.Found = true
			found.Until = kept.until
			found.Sealed = []byte(s.values[string(kept.ciphertext)])
		}
		r = found
	default:
		return fsm.Result{}, false
	}

	return fsm.Result{Body: r.Append(nil)}, true
}

// about returns what is known of the session with an id.
func (s *model) about(id string, now fsm.Time) (*sessions.Info, error) {
	named, err := sessiontoken.ParseID(id)
	if err != nil {
		return nil, err
	}

	i := &sessions.Info{Session: sessions.DecodeKey(named[:]), Verdict: sessions.UnknownToken}
	switch l := s.all[i.Session]; {
	case l == nil || (l.ended != 0 && !l.remembered):
	case l.ended != 0:
		i.Verdict = sessions.Ended
		i.Reason = l.ended
		i.Until = l.endedAt
	case l.over(now) != 0:
		i.Verdict, i.Reason, i.Until = sessions.Ended, l.over(now), l.end()
	default:
		i.Verdict, i.Until, i.Version = sessions.Valid, l.accessEnd(), l.version
	}

	return i, nil
}

// hasDevice reports whether a session began on the device of this name. Shards store only a hash of the name.
func (s *model) hasDevice(k sessions.Key, name string) bool {
	l := s.all[k]
	return l != nil && l.device == hashOfName(name)
}

func hashOfName(name string) uint64 {
	if name == "" {
		return 0
	}
	sum := sha256.Sum256([]byte(name))
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}

// verdicts are the reasons in responses, by verdict.
var verdicts = map[sessions.Verdict]string{
	sessions.Valid: "", sessions.UnknownToken: "unknown", sessions.Ended: reasonEnded, sessions.IdleTooLong: "idle", sessions.TimeOver: "expired",
	sessions.RotatedAway: "rotated", sessions.StepUp: "step_up_required", sessions.ReusedToken: reasonReused,
}

// Compare implements models.Model.
func (s *model) Compare(op *history.Op, done []models.Execution) error {
	in := op.Input.(Op)
	out, ok := op.Output.(Answer)
	switch {
	case !ok:
		return fmt.Errorf("unexpected response of type %T", op.Output)
	case len(done) == 0:
		return fmt.Errorf("acknowledged, but no log has a command for it")
	}

	x := done[len(done)-1]
	if x.Result.Code != fsm.OK {
		return fmt.Errorf("it succeeded, but the model rejects it: %s", x.Result.Code)
	}

	want, err := s.expected(in, &x, out)
	if err != nil {
		return err
	}
	if !want.same(out) {
		return fmt.Errorf("the response is %+v, the model says %+v", out, want)
	}
	return nil
}

// same compares the fields that the model knows.
func (a Answer) same(b Answer) bool {
	return a.Session == b.Session && a.Until == b.Until && a.Valid == b.Valid && a.Reason == b.Reason && a.N == b.N && a.Version == b.Version &&
		a.Found == b.Found && a.Value == b.Value && a.Ended == b.Ended && a.Device == b.Device && slices.Equal(a.List, b.List) &&
		slices.Equal(a.Devices, b.Devices) && slices.Equal(a.Ends, b.Ends)
}

// expected returns the response that follows from a command's result. out is the response that the client got: the log has
// only hashes of its tokens.
func (s *model) expected(in Op, x *models.Execution, out Answer) (want Answer, err error) {
	read := func(r interface{ Decode([]byte) error }) { err = r.Decode(x.Result.Body) }
	switch in.Kind {
	case KindLogin:
		var r sessions.CreateResult
		read(&r)
		want.Session = idOfSession(r.Session)
		want.Until = int64(r.Until)
		want.N = int(r.Evicted)

		if err == nil {
			err = s.given(r.Session, out)
		}
	case KindRefresh, KindRotate:
		var r sessions.RefreshResult
		read(&r)
		want.Session = in.Session
		want.Reason = verdicts[r.Verdict]
		want.Until = int64(r.Until)

		if k, _, bad := presented(in.Token); err == nil && bad == nil && r.Verdict == sessions.Valid {
			err = s.given(k, out)
		}
		if r.Verdict != sessions.Valid {
			want.Session = ""
		}
	case KindLogout:
		var r sessions.LogoutResult
		read(&r)
		want.N = int(r.Ended.N)
		if r.Verdict == sessions.UnknownToken || r.Verdict == sessions.RotatedAway {
			want.Reason = verdicts[r.Verdict]
		}
	case KindRevoke, KindRevokeUser, KindErase:
		var r sessions.Count
		read(&r)
		want.N = int(r.N)
	case KindSet:
		var r sessions.Version
		read(&r)
		want.Session, want.Version, want.Value = in.Session, uint32(r.V), out.Value // see judgeVersions
	case KindSave, KindDrop:
		var r sessions.Done
		read(&r)
		want.Found = r.Found
		if in.Kind == KindSave {
			want.Found = out.Found // the SDK does not return it
		}
	case KindValidate:
		var r sessions.Info
		read(&r)

		want.Valid, want.Reason, want.Value, want.Ended = r.Verdict == sessions.Valid, verdicts[r.Verdict], out.Value, r.Reason.String()
		if want.Valid {
			want.Session = idOfSession(r.Session)
			want.Until = int64(r.Until)
			want.Version = uint32(r.Version)
		}
	case KindGet:
		var r sessions.Info
		read(&r)
		if r.Verdict == sessions.UnknownToken {
			break
		}

		want.Session, want.Found, want.Ended, want.Until, want.Version = in.Session, true, r.Reason.String(), int64(r.Until), uint32(r.Version)
		want.Value = out.Value // see judgeVersions

		if s.hasDevice(r.Session, out.Device) {
			want.Device = out.Device
		} else if err == nil {
			err = fmt.Errorf("session %s did not begin on device %q", in.Session, out.Device)
		}
	case KindList, KindHistory:
		var r sessions.Infos
		read(&r)

		for n, i := range r.List {
			want.List = append(want.List, idOfSession(i.Session))
			if in.Kind == KindHistory {
				want.Ends = append(want.Ends, i.Reason.String())
			}
			if n < len(out.Devices) && s.hasDevice(i.Session, out.Devices[n]) {
				want.Devices = append(want.Devices, out.Devices[n])
			}
		}
	case KindFind:
		var r sessions.Saved
		read(&r)
		want.Found = r.Found
		want.Value = string(r.Sealed)
		if r.Found && want.Value == "" { // the outcome of the save is unknown
			want.Value = out.Value
		}
	}

	return want, err
}

// given returns an error if the log does not have the tokens of a response.
func (s *model) given(k sessions.Key, out Answer) error {
	l := s.all[k]
	for _, text := range []string{out.Token, out.Refresh} {
		if text == "" {
			continue
		}

		named, h, err := presented(text)
		switch {
		case err != nil:
			return fmt.Errorf("the response has an invalid token: %w", err)
		case named != k || l == nil:
			return fmt.Errorf("the response has a token of another session")
		}

		if l.access.of[h] == nil && l.refresh.of[h] == nil && l.ended == 0 { // after a lost response, a session that has ended does not accept the new tokens
			return fmt.Errorf("the response has a token that the log does not have")
		}
	}

	return nil
}

// CheckResponse implements models.ResponseChecker.
func (s *model) CheckResponse(op *history.Op) error {
	in := op.Input.(Op)
	out, ok := op.Output.(Answer)
	switch {
	case op.Outcome != history.Definite || !ok:
		return nil
	case in.Kind == KindValidate && out.Valid == (out.Reason != ""):
		return fmt.Errorf("valid is %v, but the reason is %q", out.Valid, out.Reason)
	case out.Age > in.Stale:
		return fmt.Errorf("the response is %s old, at most %s is allowed", out.Age, in.Stale)
	}
	return nil
}

// IsLocal implements models.LocalJudge: an SDK answers validations from its cache and rejects malformed tokens, and events
// arrive without a request.
func (s *model) IsLocal(op *history.Op) bool {
	in := op.Input.(Op)
	return (in.Kind == KindValidate && (in.Stale > 0 || in.Forged)) || in.Kind == KindWatch
}

// JudgeLocal implements models.LocalJudge: cached responses are no older than their clients allow, and events match the
// log.
func (s *model) JudgeLocal(shard uint32, ops []*history.Op, _ func(*history.Op) ([16]byte, bool)) (judged int, broken []models.Violation) {
	violate := func(format string, args ...any) {
		broken = append(broken, models.Violationf(models.BrokenLease, format, args...))
	}

	for _, op := range ops {
		if told, is := op.Output.([]WatchedEvent); is {
			broken = append(broken, s.judgeWatch(shard, told)...)
		}

		in := op.Input.(Op)
		out, ok := op.Output.(Answer)
		if in.Kind != KindValidate || !ok || !out.Valid {
			continue
		}

		k, h, err := presented(in.Token)
		l := s.all[k]
		if err != nil || l == nil || !s.slots.Has(slotOf(k.User[:])) {
			continue // the session is in another shard
		}

		judged++
		if l.access.of[h] == nil {
			violate("a token that was never issued is accepted at %s", op.Call)
		}

		if at, replaced := l.replaced[h]; replaced && at < op.Call-in.Stale {
			violate("a token is accepted at %s, but it was replaced at %s", op.Call, at.Round(time.Millisecond))
		}

		if l.ended != 0 && l.endedTold < op.Call-in.Stale {
			violate("session %s is valid for a call at %s that allows results up to %s old, but it ended at %s (%s)",
				in.Session, op.Call, in.Stale, l.endedTold.Round(time.Millisecond), l.ended)
		}
	}

	return judged, broken
}

// savedHash returns the hash under which a shard stores a saved session.
func savedHash(token string) sessions.Hash { return sha256.Sum256([]byte(token)) }
