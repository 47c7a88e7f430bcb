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

// parseToken parses an access token or a refresh token, and returns its session's key and the hash of its secret.
func parseToken(text string) (k sessions.Key, h sessions.Hash, err error) {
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

// Observe implements models.Observer. The log holds saved sessions only as ciphertext, so Observe records the plaintext from
// the client's request.
func (s *model) Observe(op *history.Op, done []models.Execution) {
	var req sessions.SaveRequest
	if in := op.Input.(Op); in.Kind == KindSave && req.Decode(done[0].Call.Body) == nil {
		s.plaintexts[string(req.Ciphertext)] = in.Value
	}
}

// Query implements models.Model.
func (s *model) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	in := op.Input.(Op)
	var res result

	switch in.Kind {
	case KindValidate:
		k, h, err := parseToken(in.Token)
		if err != nil {
			return fsm.Result{}, false
		}

		sess := s.sessionsByKey[k]
		info := &sessions.Info{Verdict: sess.verdict(h, now)}
		if info.Verdict != sessions.UnknownToken && info.Verdict != sessions.Superseded {
			info.Session = k
			info.Reason = sess.endReason
		}

		if info.Verdict == sessions.Valid {
			info.Until = sess.tokenExpiry(h)
			info.Version = sess.version
		}
		res = info
	case KindList:
		list := &sessions.InfoPage{}
		if u := s.users[userKeyOf(in.User)]; u != nil {
			for _, sess := range u.live {
				if sess.expiryReason(now) == 0 {
					list.List = append(list.List, sessions.Info{Session: sess.key})
				}
			}
		}
		res = list
	case KindGet:
		info, err := s.sessionInfo(in.Session, now)
		if err != nil {
			return fsm.Result{}, false
		}
		res = info
	case KindHistory:
		list := &sessions.InfoPage{}
		if u := s.users[userKeyOf(in.User)]; u != nil {
			for _, sess := range u.past {
				list.List = append(list.List, sessions.Info{Session: sess.key, Reason: sess.endReason})
			}

			for _, sess := range u.live {
				if why := sess.expiryReason(now); why != 0 {
					list.List = append(list.List, sessions.Info{Session: sess.key, Reason: why})
				}
			}
		}

		slices.SortFunc(list.List, func(a, b sessions.Info) int { return cmp.Compare(a.Session.Number, b.Session.Number) })
		res = list
	case KindFind:
		h := savedHash(in.Token)
		found := &sessions.Saved{Token: h}

		if kept := s.saved[h]; kept != nil && !kept.dropped && kept.until > now {
			found.Found = true
			found.Until = kept.until
			found.Ciphertext = []byte(s.plaintexts[string(kept.ciphertext)])
		}
		res = found
	default:
		return fsm.Result{}, false
	}

	return fsm.Result{Body: res.Append(nil)}, true
}

// sessionInfo returns the expected result of reading the session with the given ID.
func (s *model) sessionInfo(id string, now fsm.Time) (*sessions.Info, error) {
	parsed, err := sessiontoken.ParseID(id)
	if err != nil {
		return nil, err
	}

	info := &sessions.Info{Session: sessions.DecodeKey(parsed[:]), Verdict: sessions.UnknownToken}
	switch sess := s.sessionsByKey[info.Session]; {
	case sess == nil || (sess.endReason != 0 && !sess.inHistory):
	case sess.endReason != 0:
		info.Verdict = sessions.Ended
		info.Reason = sess.endReason
		info.Until = sess.endedAt
	case sess.expiryReason(now) != 0:
		info.Verdict, info.Reason, info.Until = sessions.Ended, sess.expiryReason(now), sess.expiry()
	default:
		info.Verdict, info.Until, info.Version = sessions.Valid, sess.accessExpiry(), sess.version
	}

	return info, nil
}

// hasDevice reports whether a session was created on the named device. Shards store only a hash of the name.
func (s *model) hasDevice(k sessions.Key, name string) bool {
	sess := s.sessionsByKey[k]
	return sess != nil && sess.device == hashOfName(name)
}

func hashOfName(name string) uint64 {
	if name == "" {
		return 0
	}
	sum := sha256.Sum256([]byte(name))
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}

// reasonByVerdict maps the state machine's verdicts to the reasons that clients see.
var reasonByVerdict = map[sessions.Verdict]string{
	sessions.Valid: "", sessions.UnknownToken: "unknown", sessions.Ended: reasonEnded, sessions.IdleExpired: "idle", sessions.LifetimeExpired: "expired",
	sessions.Superseded: "rotated", sessions.StepUp: "step_up_required", sessions.ReusedToken: reasonReused,
}

// Compare implements models.Model.
func (s *model) Compare(op *history.Op, done []models.Execution) error {
	in := op.Input.(Op)
	out, ok := op.Output.(Response)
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

	want, err := s.expectedResponse(in, &x, out)
	if err != nil {
		return err
	}
	if !want.matches(out) {
		return fmt.Errorf("the response is %+v, the model says %+v", out, want)
	}
	return nil
}

// matches compares the fields that the model can predict.
func (a Response) matches(b Response) bool {
	return a.Session == b.Session && a.Until == b.Until && a.Valid == b.Valid && a.Reason == b.Reason && a.EndedCount == b.EndedCount && a.Version == b.Version &&
		a.Found == b.Found && a.Value == b.Value && a.EndReason == b.EndReason && a.Device == b.Device && slices.Equal(a.SessionIDs, b.SessionIDs) &&
		slices.Equal(a.Devices, b.Devices) && slices.Equal(a.EndReasons, b.EndReasons)
}

// expectedResponse converts the model's result in x to the response that the client should have received. Values that the log
// holds only as hashes or ciphertext, such as tokens and attributes, cannot be predicted. They are taken from out, the actual
// response, and verified where a hash allows it.
func (s *model) expectedResponse(in Op, x *models.Execution, out Response) (want Response, err error) {
	read := func(res interface{ Decode([]byte) error }) { err = res.Decode(x.Result.Body) }
	switch in.Kind {
	case KindLogin:
		var res sessions.CreateResult
		read(&res)
		want.Session = idOfSession(res.Session)
		want.Until = int64(res.Until)
		want.EndedCount = int(res.Evicted)

		if err == nil {
			err = s.checkIssuedTokens(res.Session, out)
		}
	case KindRefresh, KindRotate:
		var res sessions.RefreshResult
		read(&res)
		want.Session = in.Session
		want.Reason = reasonByVerdict[res.Verdict]
		want.Until = int64(res.Until)

		if k, _, parseErr := parseToken(in.Token); err == nil && parseErr == nil && res.Verdict == sessions.Valid {
			err = s.checkIssuedTokens(k, out)
		}
		if res.Verdict != sessions.Valid {
			want.Session = ""
		}
	case KindLogout:
		var res sessions.LogoutResult
		read(&res)
		want.EndedCount = int(res.Ended.N)
		if res.Verdict == sessions.UnknownToken || res.Verdict == sessions.Superseded {
			want.Reason = reasonByVerdict[res.Verdict]
		}
	case KindRevoke, KindRevokeUser, KindErase:
		var res sessions.Count
		read(&res)
		want.EndedCount = int(res.N)
	case KindSet:
		var res sessions.Version
		read(&res)
		want.Session, want.Version, want.Value = in.Session, uint32(res.V), out.Value // judgeVersions checks the value
	case KindSave, KindDrop:
		var res sessions.FoundResult
		read(&res)
		want.Found = res.Found
		if in.Kind == KindSave {
			want.Found = out.Found // the SDK's Save does not report whether the session existed
		}
	case KindValidate:
		var res sessions.Info
		read(&res)

		want.Valid, want.Reason, want.Value, want.EndReason = res.Verdict == sessions.Valid, reasonByVerdict[res.Verdict], out.Value, res.Reason.String()
		if want.Valid {
			want.Session = idOfSession(res.Session)
			want.Until = int64(res.Until)
			want.Version = uint32(res.Version)
		}
	case KindGet:
		var res sessions.Info
		read(&res)
		if res.Verdict == sessions.UnknownToken {
			break
		}

		want.Session, want.Found, want.EndReason, want.Until, want.Version = in.Session, true, res.Reason.String(), int64(res.Until), uint32(res.Version)
		want.Value = out.Value // judgeVersions checks the value

		if s.hasDevice(res.Session, out.Device) {
			want.Device = out.Device
		} else if err == nil {
			err = fmt.Errorf("session %s did not begin on device %q", in.Session, out.Device)
		}
	case KindList, KindHistory:
		var res sessions.InfoPage
		read(&res)

		for n, info := range res.List {
			want.SessionIDs = append(want.SessionIDs, idOfSession(info.Session))
			if in.Kind == KindHistory {
				want.EndReasons = append(want.EndReasons, info.Reason.String())
			}
			if n < len(out.Devices) && s.hasDevice(info.Session, out.Devices[n]) {
				want.Devices = append(want.Devices, out.Devices[n])
			}
		}
	case KindFind:
		var res sessions.Saved
		read(&res)
		want.Found = res.Found
		want.Value = string(res.Ciphertext)
		if res.Found && want.Value == "" { // the plaintext was not recorded, because the save's outcome is unknown
			want.Value = out.Value
		}
	}

	return want, err
}

// checkIssuedTokens returns an error unless the log shows that session k issued the tokens in out.
func (s *model) checkIssuedTokens(k sessions.Key, out Response) error {
	sess := s.sessionsByKey[k]
	for _, text := range []string{out.Token, out.Refresh} {
		if text == "" {
			continue
		}

		parsed, h, err := parseToken(text)
		switch {
		case err != nil:
			return fmt.Errorf("the response has an invalid token: %w", err)
		case parsed != k || sess == nil:
			return fmt.Errorf("the response has a token of another session")
		}

		// Ended sessions are exempt from this check. A retry after a lost response returns new tokens, and these are not stored
		// if the session has ended in the meantime.
		if sess.access.byHash[h] == nil && sess.refresh.byHash[h] == nil && sess.endReason == 0 {
			return fmt.Errorf("the response has a token that the log does not have")
		}
	}

	return nil
}

// CheckResponse implements models.ResponseChecker.
func (s *model) CheckResponse(op *history.Op) error {
	in := op.Input.(Op)
	out, ok := op.Output.(Response)
	switch {
	case op.Outcome != history.Definite || !ok:
		return nil
	case in.Kind == KindValidate && out.Valid == (out.Reason != ""):
		return fmt.Errorf("valid is %v, but the reason is %q", out.Valid, out.Reason)
	case out.Age > in.MaxStale:
		return fmt.Errorf("the response is %s old, at most %s is allowed", out.Age, in.MaxStale)
	}
	return nil
}

// IsLocal implements models.LocalJudge: an SDK may serve a validation from its cache or reject a forged token itself, and
// watch events arrive without a request.
func (s *model) IsLocal(op *history.Op) bool {
	in := op.Input.(Op)
	return (in.Kind == KindValidate && (in.MaxStale > 0 || in.Forged)) || in.Kind == KindWatch
}

// JudgeLocal implements models.LocalJudge. It checks that cached validations are no staler than the client allowed, and
// that watch events match the log.
func (s *model) JudgeLocal(shard uint32, ops []*history.Op, _ func(*history.Op) ([16]byte, bool)) (judged int, violations []models.Violation) {
	violate := func(format string, args ...any) {
		violations = append(violations, models.Violationf(models.KindLease, format, args...))
	}

	for _, op := range ops {
		if events, is := op.Output.([]WatchedEvent); is {
			violations = append(violations, s.judgeWatch(shard, events)...)
		}

		in := op.Input.(Op)
		out, ok := op.Output.(Response)
		if in.Kind != KindValidate || !ok || !out.Valid {
			continue
		}

		k, h, err := parseToken(in.Token)
		sess := s.sessionsByKey[k]
		if err != nil || sess == nil || !s.slots.Has(slotOf(k.User[:])) {
			continue // the session is in another shard
		}

		judged++
		if sess.access.byHash[h] == nil {
			violate("a token that was never issued is accepted at %s", op.Call)
		}

		if at, replaced := sess.rotatedAt[h]; replaced && at < op.Call-in.MaxStale {
			violate("a token is accepted at %s, but it was replaced at %s", op.Call, at.Round(time.Millisecond))
		}

		if sess.endReason != 0 && sess.endCommittedAt < op.Call-in.MaxStale {
			violate("session %s is valid for a call at %s that allows results up to %s old, but it ended at %s (%s)",
				in.Session, op.Call, in.MaxStale, sess.endCommittedAt.Round(time.Millisecond), sess.endReason)
		}
	}

	return judged, violations
}

// savedHash returns the hash under which a shard stores a saved session.
func savedHash(token string) sessions.Hash { return sha256.Sum256([]byte(token)) }
