package sessions

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// Keys of models.CheckResult.Examined, one for each check that judgeSessions makes.
const (
	examinedAfterEnd       = "uses of sessions after an acknowledged end"
	examinedMustBeValid    = "validations of sessions that must be valid"
	examinedForged         = "validations of forged tokens"
	examinedLimitedLogins  = "logins of users with a session limit"
	examinedAfterGrace     = "refreshes with tokens whose grace period had ended"
	examinedAfterRotation  = "refreshes with tokens from before a rotation"
	examinedVersions       = "versions of session attributes"
	examinedAfterDrop      = "uses of saved sessions after an acknowledged deletion"
	examinedSavedReads     = "reads of saved sessions that must exist"
	examinedMustExist      = "reads of sessions that must exist"
	examinedAfterErasure   = "reads of users or sessions after an acknowledged erasure"
	examinedCrossService   = "uses of sessions whose login was ended at another service"
	examinedExempted       = "validations of the only session that was not ended"
	examinedSessionLimit   = "session lists of users who have reached their session limit"
	examinedDeviceLimit    = "session lists of users who have reached their device limit"
	examinedEndReasons     = "reasons why sessions ended"
	examinedHistory        = "ended sessions that must be in their user's history"
	examinedEvents         = "session events that watchers received"
	examinedRequiredEvents = "acknowledged starts and ends of sessions that watchers must receive"
)

// judgeSessions checks the responses that clients received, without reading the logs.
func judgeSessions(ops []history.Op) models.CheckResult {
	res := models.CheckResult{Examined: map[string]int{
		examinedAfterEnd: 0, examinedMustBeValid: 0, examinedForged: 0, examinedLimitedLogins: 0, examinedVersions: 0, examinedAfterDrop: 0, examinedSavedReads: 0,
		examinedMustExist: 0, examinedAfterErasure: 0, examinedCrossService: 0, examinedExempted: 0, examinedSessionLimit: 0, examinedDeviceLimit: 0, examinedEndReasons: 0, examinedHistory: 0, examinedEvents: 0,
	}}

	// A key whose count is still 0 at the end is reported as a check that examined nothing. The next two keys are therefore added
	// only if the history is long enough to exercise their checks.
	if len(ops) > 0 && ops[len(ops)-1].Call > longHistory {
		res.Examined[examinedRequiredEvents] = 0
	}
	if len(ops) > 0 && ops[len(ops)-1].Call > 3*reuseDelay { // long enough for clients to reuse a stolen refresh token
		res.Examined[examinedAfterGrace] = 0
	}

	ls := lifetimesOf(ops)
	for i := range ops {
		if in, out, ok := sessionOp(&ops[i]); ok {
			ls.judgeValidity(&res, &ops[i], in, out)
			ls.judgeRead(&res, &ops[i], in, out)
		}
	}

	ls.judgeConcurrentSessions(&res)
	judgeRefreshes(&res, ops)
	judgeRotations(&res, ops)
	judgeVersions(&res, ops)
	judgeSaved(&res, ops)
	ls.judgeWatches(&res, ops)
	return res
}

func report(res *models.CheckResult, op *history.Op, format string, args ...any) {
	res.Violations = append(res.Violations, models.Violation{Kind: models.KindSession, Detail: fmt.Sprintf(format, args...), Op: op})
}

// judgeValidity checks one response. A session must be rejected after its end was acknowledged, and must be accepted as long
// as no operation that might end it has been called.
func (ls *lifetimes) judgeValidity(res *models.CheckResult, op *history.Op, in Op, out Response) {
	used := []string{in.Session}
	accepted := out.Reason == ""

	switch in.Kind {
	case KindList:
		used = out.SessionIDs
	case KindValidate:
		accepted = out.Valid
	case KindGet:
		accepted = out.isActive()
	case KindRefresh, KindRotate, KindSet:
	default:
		return
	}

	if in.Forged {
		res.Examined[examinedForged]++
		if accepted {
			report(res, op, "a token that was never issued is accepted")
		}
		return
	}

	for _, id := range used {
		life := ls.byID[id]
		if life == nil {
			continue
		}

		if life.endedBy < op.Call-in.MaxStale {
			res.Examined[examinedAfterEnd]++
			if by := life.endOp.Input.(Op); by.WholeLogin && by.Session != id {
				res.Examined[examinedCrossService]++
			}
			if accepted {
				report(res, op, "session %s is valid, but its end had been acknowledged at %s to %s (%s)", id, life.endedBy, life.endOp.Process, life.endOp.Input.Describe())
			}
		}

		if in.Kind == KindValidate && op.Return < life.validUntil {
			res.Examined[examinedMustBeValid]++
			if life.exemptedAt < op.Call {
				res.Examined[examinedExempted]++
			}
			if !accepted {
				report(res, op, "session %s is not valid (%s), but nothing can have ended it before %s", id, out.Reason, life.validUntil)
			}
		}
	}
}

// judgeConcurrentSessions checks that no user had more concurrent sessions than the limit allows. A session definitely
// existed from the return of its login until the last call that found it valid.
func (ls *lifetimes) judgeConcurrentSessions(res *models.CheckResult) {
	type boundary struct {
		at    time.Duration
		begin bool
		login *history.Op
	}

	for user, ids := range ls.users {
		limit := ls.byID[ids[0]].login.Input.(Op).MaxSessions
		var boundaries []boundary
		for _, id := range ids {
			life := ls.byID[id]
			if life.login.Input.(Op).MaxSessions != limit {
				limit = 0 // skip this user: the newest login sets the limit, and the order of logins is unknown
			}
			if life.lastValidAt > life.login.Return {
				boundaries = append(boundaries, boundary{life.login.Return, true, life.login}, boundary{life.lastValidAt, false, life.login})
			}
		}

		if limit == 0 {
			continue
		}

		slices.SortFunc(boundaries, func(a, b boundary) int {
			switch {
			case a.at != b.at:
				return cmp.Compare(a.at, b.at)
			case b.begin: // at equal times, ends sort before starts
				return -1
			}
			return 1
		})

		active := 0
		for _, t := range boundaries {
			if !t.begin {
				active--
				continue
			}

			res.Examined[examinedLimitedLogins]++
			if active++; active > limit {
				report(res, t.login, "%s has %d sessions at %s, %d are allowed", user, active, t.at, limit)
			}
		}
	}
}

// judgeRefreshes checks that no refresh token is accepted after its grace period. The period begins at the token's first
// exchange and is measured in shard time.
func judgeRefreshes(res *models.CheckResult, ops []history.Op) {
	first := make(map[string]time.Time) // time of the first exchange, by token
	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindRefresh || out.Reason != "" {
			continue
		}
		if at, known := first[in.Token]; !known || ops[i].Trace.Time.Before(at) {
			first[in.Token] = ops[i].Trace.Time
		}
	}

	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindRefresh {
			continue
		}

		at, exchanged := first[in.Token]
		if since := ops[i].Trace.Time.Sub(at); exchanged && since >= time.Duration(sessions.DefaultGrace)*time.Millisecond {
			res.Examined[examinedAfterGrace]++
			if out.Reason == "" {
				report(res, &ops[i], "a refresh token is accepted %s after it was exchanged", since)
			}
		}
	}
}

// judgeRotations checks that a rotation invalidates every refresh token that was issued before the rotation was called.
func judgeRotations(res *models.CheckResult, ops []history.Op) {
	issued := make(map[string]time.Duration)    // by refresh token
	rotations := make(map[string][]*history.Op) // by session
	for i := range ops {
		if in, out, ok := sessionOp(&ops[i]); ok && out.Refresh != "" {
			issued[out.Refresh] = ops[i].Return
			if in.Kind == KindRotate {
				rotations[in.Session] = append(rotations[in.Session], &ops[i])
			}
		}
	}

	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		at, known := issued[in.Token]
		between := func(rotation *history.Op) bool { return at < rotation.Call && rotation.Return < ops[i].Call }
		if !ok || !known || in.Kind != KindRefresh || !slices.ContainsFunc(rotations[in.Session], between) {
			continue
		}

		res.Examined[examinedAfterRotation]++
		if out.Reason == "" {
			report(res, &ops[i], "a refresh token from before a rotation is accepted")
		}
	}
}

// judgeVersions checks that each version of a session's attributes is written only once, and that all readers of a
// version see the value that was written.
func judgeVersions(res *models.CheckResult, ops []history.Op) {
	type version struct {
		session string
		number  uint32
	}

	writes := make(map[version]*history.Op)
	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindSet {
			continue
		}

		v := version{in.Session, out.Version}
		res.Examined[examinedVersions]++
		if other := writes[v]; other != nil {
			report(res, &ops[i], "version %d of the attributes was written twice, also by %s", v.number, other.Process)
		}

		writes[v] = &ops[i]
		if in.Version != nil && out.Version != *in.Version+1 {
			report(res, &ops[i], "version %d of the attributes replaced version %d", out.Version, *in.Version)
		}
	}

	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || (in.Kind != KindValidate && in.Kind != KindGet) || (!out.Valid && !out.isActive()) {
			continue
		}
		if op := writes[version{in.Session, out.Version}]; op != nil && op.Input.(Op).Value != out.Value {
			report(res, &ops[i], "version %d of the attributes is %q, but was written as %q", out.Version, out.Value, op.Input.(Op).Value)
		}
	}
}

// judgeSaved checks that deleted sessions are neither found nor saved again, and that saved sessions are found until
// they are deleted.
func judgeSaved(res *models.CheckResult, ops []history.Op) {
	// For one token: when its first save was acknowledged, when its first deletion was acknowledged, and when its first deletion
	// was called.
	type tokenTimes struct{ saved, dropped, firstDropCall time.Duration }
	byToken := make(map[string]*tokenTimes)
	for i := range ops {
		op := &ops[i]
		in, ok := op.Input.(Op)
		if !ok || op.Outcome == history.Failed || (in.Kind != KindSave && in.Kind != KindDrop) {
			continue
		}

		times := byToken[in.Token]
		if times == nil {
			times = &tokenTimes{never, never, never}
			byToken[in.Token] = times
		}

		_, out, responded := sessionOp(op)
		switch {
		case in.Kind == KindDrop:
			times.firstDropCall = min(times.firstDropCall, op.Call)
			if responded && out.Found { // a deletion that finds no session does not prevent later saves
				times.dropped = min(times.dropped, op.Return)
			}
		case responded:
			times.saved = min(times.saved, op.Return)
		}
	}

	for i := range ops {
		op := &ops[i]
		in, out, ok := sessionOp(op)
		times := byToken[in.Token]
		if !ok || times == nil || (in.Kind != KindFind && in.Kind != KindSave) {
			continue
		}

		if times.dropped < op.Call {
			res.Examined[examinedAfterDrop]++
			if in.Kind == KindSave || out.Found {
				report(res, op, "a saved session exists, but its deletion had been acknowledged at %s", times.dropped)
			}
		}

		if in.Kind == KindFind && times.saved < op.Call && op.Return < times.firstDropCall {
			res.Examined[examinedSavedReads]++
			if !out.Found {
				report(res, op, "a session that was saved at %s is not found, but nobody deleted it", times.saved)
			}
		}
	}
}
