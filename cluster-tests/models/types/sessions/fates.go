package sessions

import (
	"math"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// fate is what clients can infer about the lifetime of a session that one of them created.
type fate struct {
	user  string
	login *history.Op
	// over is a time by which the session had definitely ended, because a client ended it or observed its end. by is that
	// operation.
	over time.Duration
	by   *history.Op
	// safe is the time before which no operation can have ended the session or replaced its tokens.
	safe time.Duration
	// seen is the last time at which the session was definitely valid.
	seen time.Duration
	// spared is when a client was told that all other sessions of the user had ended.
	spared time.Duration
	// why has the reasons for which the session may have ended, with the earliest time of each.
	why map[sessions.Reason]time.Duration
	// erased is when a client was told that all data of the user had been erased. From mayErase on, it may have been.
	erased, mayErase time.Duration
}

const never = time.Duration(math.MaxInt64)

// fates are the fates of all sessions, by session id.
type fates struct {
	of    map[string]*fate
	users map[string][]string // session ids
	// begun has the times at which logins of a user were called, including those of unknown outcome. over has the times
	// at which its sessions had definitely ended. Both are sorted.
	begun, over map[string][]time.Duration
	erased      map[string]time.Duration // when the first session of a user was erased
}

func fatesOf(ops []history.Op) *fates {
	f := &fates{
		of: make(map[string]*fate), users: make(map[string][]string), begun: make(map[string][]time.Duration), over: make(map[string][]time.Duration),
		erased: make(map[string]time.Duration),
	}

	for i := range ops {
		if in, is := ops[i].Input.(Op); is && in.Kind == KindLogin && ops[i].Outcome != history.Failed {
			f.begun[in.User] = append(f.begun[in.User], ops[i].Call)
		}

		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindLogin {
			continue
		}

		one := &fate{
			user: in.User, login: &ops[i], over: never, safe: never, seen: ops[i].Return, spared: never, erased: never, mayErase: never,
			why: make(map[sessions.Reason]time.Duration),
		}

		if in.Brief {
			one.safe = 0
			one.why[sessions.Idle], one.why[sessions.Expired] = 0, 0
		}

		f.of[out.Session] = one
		f.users[in.User] = append(f.users[in.User], out.Session)
	}

	for i := range ops {
		f.note(&ops[i])
	}

	for user, ids := range f.users {
		for _, id := range ids {
			if one := f.of[id]; one.over != never {
				f.over[user] = append(f.over[user], one.over)
			}
		}
		slices.Sort(f.begun[user])
		slices.Sort(f.over[user])
	}

	return f
}

// sessionOp returns the input and the response of an operation. ok is false unless it is an operation on sessions with a
// known response.
func sessionOp(op *history.Op) (in Op, out Answer, ok bool) {
	in, ok = op.Input.(Op)
	if !ok || op.Outcome != history.Definite {
		return in, out, false
	}
	out, ok = op.Output.(Answer)
	return in, out, ok
}

// mayEnd records that an operation may have ended a session for a reason, or replaced its tokens if the reason is 0.
func (f *fates) mayEnd(id string, op *history.Op, why sessions.Reason) {
	one := f.of[id]
	if one == nil {
		return
	}

	one.safe = min(one.safe, op.Call)
	if since, known := one.why[why]; !known || op.Call < since {
		one.why[why] = op.Call
	}
}

// ended records that a session had ended when the operation returned.
func (f *fates) ended(id string, op *history.Op) {
	if one := f.of[id]; one != nil && op.Return < one.over {
		one.over = op.Return
		one.by = op
	}
}

// after reports whether the session began after the operation had returned, so that the operation cannot have ended it.
func (one *fate) after(op *history.Op) bool {
	return op.Outcome == history.Definite && op.Return < one.login.Call
}

// all records that an operation may have ended all sessions of a user except one, or those of one login. If sure is
// set, it ended all that existed when it was called.
func (f *fates) all(user, except, login string, op *history.Op, why sessions.Reason, sure bool) {
	for _, id := range f.users[user] {
		one := f.of[id]
		if id == except || one.after(op) || (login != "" && one.login.Input.(Op).Login != login) {
			continue
		}

		f.mayEnd(id, op, why)
		if sure && one.login.Return < op.Call {
			f.ended(id, op)
		}
	}
}

// erase records that an operation may have erased all data of a user's sessions, including ended ones. If sure is set,
// it did.
func (f *fates) erase(user string, op *history.Op, sure bool) {
	for _, id := range f.users[user] {
		one := f.of[id]
		if one.after(op) {
			continue
		}

		one.mayErase = min(one.mayErase, op.Call)
		if sure && one.login.Return < op.Call {
			one.erased = min(one.erased, op.Return)
			if first, known := f.erased[user]; !known || one.erased < first {
				f.erased[user] = one.erased
			}
		}
	}
}

func (f *fates) note(op *history.Op) {
	in, ok := op.Input.(Op)
	if !ok || op.Outcome == history.Failed {
		return
	}

	_, out, told := sessionOp(op)
	switch in.Kind {
	case KindLogin:
		if in.Evict {
			f.all(in.User, out.Session, "", op, sessions.Evicted, false)
		}
	case KindRotate:
		f.mayEnd(in.Session, op, 0)
	case KindRefresh:
		f.mayEnd(in.Session, op, sessions.Reused)
		if told && out.Reason == reasonReused {
			f.ended(in.Session, op)
		}
	case KindRevoke:
		f.mayEnd(in.Session, op, sessions.Revoked)
		if told {
			f.ended(in.Session, op)
		}
	case KindLogout:
		f.mayEnd(in.Session, op, sessions.LoggedOut)
		counted := told && out.Reason == ""
		if counted {
			f.ended(in.Session, op)
		}

		if in.Everywhere || (in.WholeLogin && in.Login != "") {
			login := in.Login
			if in.Everywhere {
				login = ""
			}
			f.all(in.User, "", login, op, sessions.LoggedOut, counted && out.N > 0)
		}
	case KindRevokeUser:
		f.all(in.User, in.Except, in.Login, op, sessions.Revoked, told)
		if one := f.of[in.Except]; told && one != nil {
			one.spared = min(one.spared, op.Return)
		}
	case KindErase:
		f.all(in.User, "", "", op, sessions.Erased, told)
		f.erase(in.User, op, told)
	case KindValidate:
		f.noteSeen(in.Session, op, told && out.Valid && in.Stale == 0, told && out.Reason == reasonEnded)
	case KindGet:
		f.noteSeen(in.Session, op, told && out.lives(), told && out.Ended != "")
	}
}

// noteSeen records that a client saw that a session was valid, or that it had ended.
func (f *fates) noteSeen(id string, op *history.Op, lives, ended bool) {
	if ended {
		f.ended(id, op)
	}
	if one := f.of[id]; lives && one != nil {
		one.seen = max(one.seen, op.Call)
	}
}

// sums compares the final sessions and counts with what clients know. listed has the ids of the sessions in the users'
// lists.
func (f *fates) sums(listed map[string]bool, active, created, ended int) (j models.Judged) {
	add := func(format string, args ...any) {
		j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, format, args...))
	}

	if active != created-ended || len(listed) > active {
		add("%d sessions are listed and %d are counted as active, but %d were created and %d ended", len(listed), active, created, ended)
	}

	for id, one := range f.of {
		switch {
		case listed[id] && one.over != never:
			add("session %s is listed, but its end was acknowledged at %s", id, one.over)
		case !listed[id] && one.safe == never:
			add("session %s is not listed, but nothing can have ended it", id)
		}
	}
	return j
}

// judgeCreated compares the number of created sessions with the number of logins that clients know of.
func judgeCreated(ops []history.Op, created int) (j models.Judged) {
	var b models.Bounds
	for i := range ops {
		if in, ok := ops[i].Input.(Op); ok && in.Kind == KindLogin {
			b = b.With(1, ops[i].Outcome)
		}
	}

	if !b.Allow(uint64(created)) {
		j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "%d sessions were created, but clients know of %d to %d logins", created, b.Least, b.Most))
	}
	return j
}
