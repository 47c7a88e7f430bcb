package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// judgeRead checks one response about sessions: which ones exist, which were erased, and why they ended.
func (ls *lifetimes) judgeRead(res *models.CheckResult, op *history.Op, in Op, out Response) {
	switch in.Kind {
	case KindValidate:
		ls.judgeErased(res, op, in, in.Session, out.Valid || out.EndReason != "")
		ls.judgeReason(res, op, in.Session, out.EndReason)
	case KindGet:
		ls.judgeExists(res, op, in.Session, out.isActive())
		ls.judgeErased(res, op, in, in.Session, out.Found)
		ls.judgeReason(res, op, in.Session, out.EndReason)
		ls.judgeInHistory(res, op, in.Session, out.Found)
	case KindList:
		ls.judgeLimits(res, op, in, out)
		ls.judgeListing(res, op, in, out, ls.judgeExists)
	case KindHistory:
		for i, id := range out.SessionIDs {
			ls.judgeReason(res, op, id, out.EndReasons[i])
		}
		ls.judgeListing(res, op, in, out, ls.judgeInHistory)
	}
}

// judgeListing checks a response that lists a user's sessions. No listed session may have been erased. judgeOne is called
// for each known session of the user; its found argument reports whether the response lists that session.
func (ls *lifetimes) judgeListing(res *models.CheckResult, op *history.Op, in Op, out Response, judgeOne func(res *models.CheckResult, op *history.Op, id string, found bool)) {
	if first, known := ls.firstErasure[in.User]; known && first < op.Call {
		res.Examined[examinedAfterErasure]++
	}

	found := make(map[string]bool, len(out.SessionIDs))
	for _, id := range out.SessionIDs {
		found[id] = true
		if life := ls.byID[id]; life != nil && life.erasedBy < op.Call {
			report(res, op, "session %s is in the response, but all data of its user had been erased at %s", id, life.erasedBy)
		}
	}

	for _, id := range ls.users[in.User] {
		judgeOne(res, op, id, found[id])
	}
}

// judgeErased checks a response about one session, which must not be found after it was erased.
func (ls *lifetimes) judgeErased(res *models.CheckResult, op *history.Op, in Op, id string, found bool) {
	life := ls.byID[id]
	if life == nil || in.Forged || life.erasedBy >= op.Call-in.MaxStale {
		return
	}

	res.Examined[examinedAfterErasure]++
	if found {
		report(res, op, "session %s is in the response, but all data of its user had been erased at %s", id, life.erasedBy)
	}
}

// judgeExists checks that a read finds a session, provided that the read returned before any call that might end the session.
func (ls *lifetimes) judgeExists(res *models.CheckResult, op *history.Op, id string, found bool) {
	life := ls.byID[id]
	if life == nil || life.login.Return >= op.Call || op.Return >= life.validUntil {
		return
	}

	res.Examined[examinedMustExist]++
	if !found {
		report(res, op, "session %s is missing, but nothing can have ended it before %s", id, life.validUntil)
	}
}

// judgeReason checks that the reported end reason is plausible: an operation or a timeout could have caused it before op returned.
func (ls *lifetimes) judgeReason(res *models.CheckResult, op *history.Op, id, reported string) {
	life := ls.byID[id]
	if life == nil || reported == "" {
		return
	}

	res.Examined[examinedEndReasons]++
	for why, since := range life.possibleReasons {
		if why.String() == reported && why != sessions.Erased && since <= op.Return {
			return
		}
	}

	report(res, op, "session %s ended with reason %q, but no operation can have caused that", id, reported)
}

// judgeInHistory checks that a session whose end was acknowledged is in its user's history, unless the history was
// erased or is full of sessions that ended later.
func (ls *lifetimes) judgeInHistory(res *models.CheckResult, op *history.Op, id string, found bool) {
	life := ls.byID[id]
	if life == nil || life.endedBy >= op.Call || life.mayBeErasedFrom <= op.Return {
		return
	}

	// The user's history keeps only the last maxEndedSessions. Count the sessions that may have pushed this session out: those
	// that were created before op returned, minus those that ended before this session began.
	created, _ := slices.BinarySearch(ls.loginTimes[life.user], op.Return)
	endedEarlier, _ := slices.BinarySearch(ls.endTimes[life.user], life.login.Call)
	if created-endedEarlier > maxEndedSessions {
		return
	}

	res.Examined[examinedHistory]++
	if !found {
		report(res, op, "session %s is missing in the history, but its end had been acknowledged at %s to %s (%s)", id, life.endedBy, life.endOp.Process, life.endOp.Input.Describe())
	}
}

// judgeLimits checks that a list has no more sessions or devices than the user may have.
func (ls *lifetimes) judgeLimits(res *models.CheckResult, op *history.Op, in Op, out Response) {
	sessions, devices := ls.limitsOf(in.User)
	distinct := slices.Compact(slices.Sorted(slices.Values(out.Devices)))
	for _, limit := range []struct {
		what, examinedKey string
		actual, allowed   int
	}{{"sessions", examinedSessionLimit, len(out.SessionIDs), sessions}, {"devices", examinedDeviceLimit, len(distinct), devices}} {
		if limit.allowed == 0 || limit.actual < limit.allowed {
			continue
		}
		res.Examined[limit.examinedKey]++
		if limit.actual > limit.allowed {
			report(res, op, "%s has %d %s, %d are allowed", in.User, limit.actual, limit.what, limit.allowed)
		}
	}
}

// limitsOf returns a user's session limit and device limit. It returns zeros if the user's logins set no limits or
// disagree about them.
func (ls *lifetimes) limitsOf(user string) (sessions, devices int) {
	for i, id := range ls.users[user] {
		switch in := ls.byID[id].login.Input.(Op); {
		case i == 0:
			sessions = in.MaxSessions
			devices = in.MaxDevices
		case in.MaxSessions != sessions || in.MaxDevices != devices:
			return 0, 0
		}
	}
	return sessions, devices
}
