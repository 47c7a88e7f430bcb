package sessions

import (
	"math"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// lifetime is what the clients' responses prove about the lifetime of one session. All times are history times. The
// constant never marks an event that did not occur.
type lifetime struct {
	user  string
	login *history.Op
	// endedBy is a time by which the session had definitely ended, because a client ended it or observed its end. endOp is that
	// operation.
	endedBy time.Duration
	endOp   *history.Op
	// validUntil is the earliest time at which the session may have ended or had its tokens replaced. Until then it must be valid.
	validUntil time.Duration
	// lastValidAt is the last time at which the session was definitely valid.
	lastValidAt time.Duration
	// exemptedAt is when the cluster first acknowledged a KindRevokeUser that exempted this session (see Op.Except).
	exemptedAt time.Duration
	// possibleReasons holds the reasons for which the session may have ended, each with its earliest possible time.
	possibleReasons map[sessions.Reason]time.Duration
	// erasedBy is when the user's erasure was acknowledged. mayBeErasedFrom is the earliest time at which an
	// erasure may have taken effect.
	erasedBy, mayBeErasedFrom time.Duration
}

const never = time.Duration(math.MaxInt64)

// lifetimes holds the lifetime of every session whose creation was acknowledged.
type lifetimes struct {
	byID  map[string]*lifetime
	users map[string][]string // session IDs, by user
	// For each user, loginTimes holds the call times of logins, including those with an unknown outcome, and endTimes holds the
	// times by which sessions had definitely ended. Both are sorted.
	loginTimes, endTimes map[string][]time.Duration
	firstErasure         map[string]time.Duration // when each user's first erasure was acknowledged
}

func lifetimesOf(ops []history.Op) *lifetimes {
	ls := &lifetimes{
		byID: make(map[string]*lifetime), users: make(map[string][]string), loginTimes: make(map[string][]time.Duration), endTimes: make(map[string][]time.Duration),
		firstErasure: make(map[string]time.Duration),
	}

	for i := range ops {
		if in, is := ops[i].Input.(Op); is && in.Kind == KindLogin && ops[i].Outcome != history.Failed {
			ls.loginTimes[in.User] = append(ls.loginTimes[in.User], ops[i].Call)
		}

		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindLogin {
			continue
		}

		life := &lifetime{
			user: in.User, login: &ops[i], endedBy: never, validUntil: never, lastValidAt: ops[i].Return, exemptedAt: never, erasedBy: never, mayBeErasedFrom: never,
			possibleReasons: make(map[sessions.Reason]time.Duration),
		}

		if in.ShortLived {
			life.validUntil = 0
			life.possibleReasons[sessions.Idle], life.possibleReasons[sessions.Expired] = 0, 0
		}

		ls.byID[out.Session] = life
		ls.users[in.User] = append(ls.users[in.User], out.Session)
	}

	for i := range ops {
		ls.record(&ops[i])
	}

	for user, ids := range ls.users {
		for _, id := range ids {
			if life := ls.byID[id]; life.endedBy != never {
				ls.endTimes[user] = append(ls.endTimes[user], life.endedBy)
			}
		}
		slices.Sort(ls.loginTimes[user])
		slices.Sort(ls.endTimes[user])
	}

	return ls
}

// sessionOp returns the input and the response of an operation. ok is false unless it is an operation on sessions with a
// known response.
func sessionOp(op *history.Op) (in Op, out Response, ok bool) {
	in, ok = op.Input.(Op)
	if !ok || op.Outcome != history.Definite {
		return in, out, false
	}
	out, ok = op.Output.(Response)
	return in, out, ok
}

// recordPossibleEnd records that an operation may have ended a session for the reason why. A reason of 0 means that
// it may only have replaced the session's tokens.
func (ls *lifetimes) recordPossibleEnd(id string, op *history.Op, why sessions.Reason) {
	life := ls.byID[id]
	if life == nil {
		return
	}

	life.validUntil = min(life.validUntil, op.Call)
	if since, known := life.possibleReasons[why]; !known || op.Call < since {
		life.possibleReasons[why] = op.Call
	}
}

// recordEnded records that a session had ended by the time that op returned.
func (ls *lifetimes) recordEnded(id string, op *history.Op) {
	if life := ls.byID[id]; life != nil && op.Return < life.endedBy {
		life.endedBy = op.Return
		life.endOp = op
	}
}

// createdAfter reports whether the session's login was called after the operation had returned, so that the operation
// cannot have ended it.
func (life *lifetime) createdAfter(op *history.Op) bool {
	return op.Outcome == history.Definite && op.Return < life.login.Call
}

// recordBulkEnd records that op may have ended the user's sessions, other than the one with ID except. If login is not
// empty, only sessions of that login are affected. If definite is set, op ended every affected session that existed when op
// was called.
func (ls *lifetimes) recordBulkEnd(user, except, login string, op *history.Op, why sessions.Reason, definite bool) {
	for _, id := range ls.users[user] {
		life := ls.byID[id]
		if id == except || life.createdAfter(op) || (login != "" && life.login.Input.(Op).Login != login) {
			continue
		}

		ls.recordPossibleEnd(id, op, why)
		if definite && life.login.Return < op.Call {
			ls.recordEnded(id, op)
		}
	}
}

// recordErasure records that an operation may have erased all data of a user's sessions, including ended ones. If definite is
// set, the erasure was acknowledged.
func (ls *lifetimes) recordErasure(user string, op *history.Op, definite bool) {
	for _, id := range ls.users[user] {
		life := ls.byID[id]
		if life.createdAfter(op) {
			continue
		}

		life.mayBeErasedFrom = min(life.mayBeErasedFrom, op.Call)
		if definite && life.login.Return < op.Call {
			life.erasedBy = min(life.erasedBy, op.Return)
			if first, known := ls.firstErasure[user]; !known || life.erasedBy < first {
				ls.firstErasure[user] = life.erasedBy
			}
		}
	}
}

// record updates the lifetimes with what one operation proves.
func (ls *lifetimes) record(op *history.Op) {
	in, ok := op.Input.(Op)
	if !ok || op.Outcome == history.Failed {
		return
	}

	_, out, responded := sessionOp(op)
	switch in.Kind {
	case KindLogin:
		if in.Evict {
			ls.recordBulkEnd(in.User, out.Session, "", op, sessions.Evicted, false)
		}
	case KindRefresh, KindRotate:
		var why sessions.Reason
		if in.Kind == KindRefresh || in.Refresh != "" {
			why = sessions.Reused
		}

		ls.recordPossibleEnd(in.Session, op, why)
		if responded && (out.Reason == reasonReused || out.Reason == reasonEnded) {
			ls.recordEnded(in.Session, op)
		}
	case KindRevoke:
		ls.recordPossibleEnd(in.Session, op, sessions.Revoked)
		if responded {
			ls.recordEnded(in.Session, op)
		}
	case KindLogout:
		ls.recordPossibleEnd(in.Session, op, sessions.LoggedOut)
		accepted := responded && out.Reason == ""
		if accepted {
			ls.recordEnded(in.Session, op)
		}

		if in.Everywhere || (in.WholeLogin && in.Login != "") {
			login := in.Login
			if in.Everywhere {
				login = ""
			}
			ls.recordBulkEnd(in.User, "", login, op, sessions.LoggedOut, accepted && out.EndedCount > 0)
		}
	case KindRevokeUser:
		ls.recordBulkEnd(in.User, in.Except, in.Login, op, sessions.Revoked, responded)
		if life := ls.byID[in.Except]; responded && life != nil {
			life.exemptedAt = min(life.exemptedAt, op.Return)
		}
	case KindErase:
		ls.recordBulkEnd(in.User, "", "", op, sessions.Erased, responded)
		ls.recordErasure(in.User, op, responded)
	case KindValidate:
		ls.recordObservation(in.Session, op, responded && out.Valid && in.MaxStale == 0, responded && out.Reason == reasonEnded)
	case KindGet:
		ls.recordObservation(in.Session, op, responded && out.isActive(), responded && out.EndReason != "")
	}
}

// recordObservation records that a client saw that a session was valid, or that it had ended.
func (ls *lifetimes) recordObservation(id string, op *history.Op, active, ended bool) {
	if ended {
		ls.recordEnded(id, op)
	}
	if life := ls.byID[id]; active && life != nil {
		life.lastValidAt = max(life.lastValidAt, op.Call)
	}
}

// judgeFinalState compares the cluster's final session lists and session statistics with the lifetimes. listed holds the IDs of the
// sessions in the users' lists.
func (ls *lifetimes) judgeFinalState(listed map[string]bool, active, created, ended int) (res models.CheckResult) {
	add := func(format string, args ...any) {
		res.Violations = append(res.Violations, models.Violationf(models.KindSum, format, args...))
	}

	if active != created-ended || len(listed) > active {
		add("%d sessions are listed and %d are counted as active, but %d were created and %d ended", len(listed), active, created, ended)
	}

	for id, life := range ls.byID {
		switch {
		case listed[id] && life.endedBy != never:
			add("session %s is listed, but its end was acknowledged at %s", id, life.endedBy)
		case !listed[id] && life.validUntil == never:
			add("session %s is not listed, but nothing can have ended it", id)
		}
	}
	return res
}

// judgeCreated compares the number of created sessions with the number of logins that succeeded or may have succeeded.
func judgeCreated(ops []history.Op, created int) (res models.CheckResult) {
	var bounds models.Bounds
	for i := range ops {
		if in, ok := ops[i].Input.(Op); ok && in.Kind == KindLogin {
			bounds = bounds.With(1, ops[i].Outcome)
		}
	}

	if !bounds.Contains(uint64(created)) {
		res.Violations = append(res.Violations, models.Violationf(models.KindSum, "%d sessions were created, but clients know of %d to %d logins", created, bounds.Min, bounds.Max))
	}
	return res
}
