package sessions

import (
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// judgeRead checks one response about sessions: which ones exist, which were erased, and why they ended.
func (f *fates) judgeRead(j *models.Judged, op *history.Op, in Op, out Answer) {
	switch in.Kind {
	case KindValidate:
		f.judgeErased(j, op, in, in.Session, out.Valid || out.Ended != "")
		f.judgeReason(j, op, in.Session, out.Ended)
	case KindGet:
		f.judgeThere(j, op, in.Session, out.lives())
		f.judgeErased(j, op, in, in.Session, out.Found)
		f.judgeReason(j, op, in.Session, out.Ended)
		f.judgeRemembered(j, op, in.Session, out.Found)
	case KindList:
		f.judgeLimits(j, op, in, out)
		f.judgeMany(j, op, in, out, f.judgeThere)
	case KindHistory:
		for i, id := range out.List {
			f.judgeReason(j, op, id, out.Ends[i])
		}
		f.judgeMany(j, op, in, out, f.judgeRemembered)
	}
}

// judgeMany checks a response about all sessions of a user. None of them may have been erased, and must checks each
// known session.
func (f *fates) judgeMany(j *models.Judged, op *history.Op, in Op, out Answer, must func(j *models.Judged, op *history.Op, id string, found bool)) {
	if first, known := f.erased[in.User]; known && first < op.Call {
		j.Looked[lookedErased]++
	}

	found := make(map[string]bool, len(out.List))
	for _, id := range out.List {
		found[id] = true
		if one := f.of[id]; one != nil && one.erased < op.Call {
			report(j, op, "session %s is in the response, but all data of its user had been erased at %s", id, one.erased)
		}
	}

	for _, id := range f.users[in.User] {
		must(j, op, id, found[id])
	}
}

// judgeErased checks a response about one session, which must not be found after it was erased.
func (f *fates) judgeErased(j *models.Judged, op *history.Op, in Op, id string, found bool) {
	one := f.of[id]
	if one == nil || in.Forged || one.erased >= op.Call-in.Stale {
		return
	}

	j.Looked[lookedErased]++
	if found {
		report(j, op, "session %s is in the response, but all data of its user had been erased at %s", id, one.erased)
	}
}

// judgeThere checks that a session is found while nothing can have ended it.
func (f *fates) judgeThere(j *models.Judged, op *history.Op, id string, found bool) {
	one := f.of[id]
	if one == nil || one.login.Return >= op.Call || op.Return >= one.safe {
		return
	}

	j.Looked[lookedThere]++
	if !found {
		report(j, op, "session %s is missing, but nothing can have ended it before %s", id, one.safe)
	}
}

// judgeReason checks that some operation can have ended the session for the given reason.
func (f *fates) judgeReason(j *models.Judged, op *history.Op, id, told string) {
	one := f.of[id]
	if one == nil || told == "" {
		return
	}

	j.Looked[lookedWhy]++
	for why, since := range one.why {
		if why.String() == told && why != sessions.Erased && since <= op.Return {
			return
		}
	}

	report(j, op, "session %s ended with reason %q, but no operation can have caused that", id, told)
}

// judgeRemembered checks that a session whose end was acknowledged is in its user's history, unless the history was
// erased or is full of sessions that ended later.
func (f *fates) judgeRemembered(j *models.Judged, op *history.Op, id string, found bool) {
	one := f.of[id]
	if one == nil || one.over >= op.Call || one.mayErase <= op.Return {
		return
	}

	begun, _ := slices.BinarySearch(f.begun[one.user], op.Return)
	over, _ := slices.BinarySearch(f.over[one.user], one.login.Call)
	if begun-over > mostPast { // the session itself, and others that may have ended after it
		return
	}

	j.Looked[lookedHistory]++
	if !found {
		report(j, op, "session %s is missing in the history, but its end had been acknowledged at %s to %s (%s)", id, one.over, one.by.Process, one.by.Input.Describe())
	}
}

// judgeLimits checks that a list has no more sessions or devices than the user may have.
func (f *fates) judgeLimits(j *models.Judged, op *history.Op, in Op, out Answer) {
	sessions, devices := f.mayHave(in.User)
	distinct := slices.Compact(slices.Sorted(slices.Values(out.Devices)))
	for _, limit := range []struct {
		what, looked string
		has, most    int
	}{{"sessions", lookedMost, len(out.List), sessions}, {"devices", lookedDevices, len(distinct), devices}} {
		if limit.most == 0 || limit.has < limit.most {
			continue
		}
		j.Looked[limit.looked]++
		if limit.has > limit.most {
			report(j, op, "%s has %d %s, %d are allowed", in.User, limit.has, limit.what, limit.most)
		}
	}
}

// mayHave returns how many sessions and devices a user may have. It returns 0 if the logins set no limit or different
// ones.
func (f *fates) mayHave(user string) (sessions, devices int) {
	for i, id := range f.users[user] {
		switch in := f.of[id].login.Input.(Op); {
		case i == 0:
			sessions = in.Most
			devices = in.MostDevices
		case in.Most != sessions || in.MostDevices != devices:
			return 0, 0
		}
	}
	return sessions, devices
}
