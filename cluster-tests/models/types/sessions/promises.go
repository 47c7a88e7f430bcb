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

// What judgeSessions checks, as described in models.Judged.
const (
	lookedAfter    = "uses of sessions after an acknowledged end"
	lookedSafe     = "validations of sessions that must be valid"
	lookedForged   = "validations of forged tokens"
	lookedAtOnce   = "logins of users with a session limit"
	lookedOld      = "refreshes with tokens whose grace period had ended"
	lookedRotated  = "refreshes with tokens from before a rotation"
	lookedVersions = "versions of session attributes"
	lookedSaved    = "uses of saved sessions after an acknowledged deletion"
	lookedKept     = "reads of saved sessions that must exist"
	lookedThere    = "reads of sessions that must exist"
	lookedErased   = "reads of users or sessions after an acknowledged erasure"
	lookedGroup    = "uses of sessions whose login was ended at another service"
	lookedSpared   = "validations of the only session that was not ended"
	lookedMost     = "session lists of users who have reached their session limit"
	lookedDevices  = "session lists of users who have reached their device limit"
	lookedWhy      = "reasons why sessions ended"
	lookedHistory  = "ended sessions that must be in their user's history"
	lookedWatched  = "session events that watchers received"
	lookedTold     = "acknowledged starts and ends of sessions that watchers must receive"
)

// judgeSessions checks the responses to clients about sessions, without the logs.
func judgeSessions(ops []history.Op) models.Judged {
	j := models.Judged{Looked: map[string]int{
		lookedAfter: 0, lookedSafe: 0, lookedForged: 0, lookedAtOnce: 0, lookedVersions: 0, lookedSaved: 0, lookedKept: 0,
		lookedThere: 0, lookedErased: 0, lookedGroup: 0, lookedSpared: 0, lookedMost: 0, lookedDevices: 0, lookedWhy: 0, lookedHistory: 0, lookedWatched: 0,
	}}

	if len(ops) > 0 && ops[len(ops)-1].Call > longHistory {
		j.Looked[lookedTold] = 0
	}
	if len(ops) > 0 && ops[len(ops)-1].Call > 3*graceOver { // long enough to use stolen tokens
		j.Looked[lookedOld] = 0
	}

	f := fatesOf(ops)
	for i := range ops {
		if in, out, ok := sessionOp(&ops[i]); ok {
			f.judge(&j, &ops[i], in, out)
			f.judgeRead(&j, &ops[i], in, out)
		}
	}

	f.judgeNumbers(&j)
	judgeRefreshes(&j, ops)
	judgeRotations(&j, ops)
	judgeVersions(&j, ops)
	judgeSaved(&j, ops)
	f.judgeWatches(&j, ops)
	return j
}

func report(j *models.Judged, op *history.Op, format string, args ...any) {
	j.Violations = append(j.Violations, models.Violation{Kind: models.BrokenSession, Detail: fmt.Sprintf(format, args...), Op: op})
}

// judge checks one response: a session that has ended is not valid, and one that nothing can have ended is.
func (f *fates) judge(j *models.Judged, op *history.Op, in Op, out Answer) {
	used := []string{in.Session}
	counts := out.Reason == ""

	switch in.Kind {
	case KindList:
		used = out.List
	case KindValidate:
		counts = out.Valid
	case KindGet:
		counts = out.lives()
	case KindRefresh, KindRotate, KindSet:
	default:
		return
	}

	if in.Forged {
		j.Looked[lookedForged]++
		if counts {
			report(j, op, "a token that was never issued is accepted")
		}
		return
	}

	for _, id := range used {
		one := f.of[id]
		if one == nil {
			continue
		}

		if one.over < op.Call-in.Stale {
			j.Looked[lookedAfter]++
			if by := one.by.Input.(Op); by.WholeLogin && by.Session != id {
				j.Looked[lookedGroup]++
			}
			if counts {
				report(j, op, "session %s is valid, but its end had been acknowledged at %s to %s (%s)", id, one.over, one.by.Process, one.by.Input.Describe())
			}
		}

		if in.Kind == KindValidate && op.Return < one.safe {
			j.Looked[lookedSafe]++
			if one.spared < op.Call {
				j.Looked[lookedSpared]++
			}
			if !counts {
				report(j, op, "session %s is not valid (%s), but nothing can have ended it before %s", id, out.Reason, one.safe)
			}
		}
	}
}

// judgeNumbers checks how many sessions users definitely had at the same time. Each session definitely existed from the return
// of its login until the last call that found it valid.
func (f *fates) judgeNumbers(j *models.Judged) {
	type turn struct {
		at    time.Duration
		begin bool
		login *history.Op
	}

	for user, ids := range f.users {
		most := f.of[ids[0]].login.Input.(Op).Most
		var turns []turn
		for _, id := range ids {
			one := f.of[id]
			if one.login.Input.(Op).Most != most {
				most = 0 // the limit of the newest login applies, and it is not known which one that is
			}
			if one.seen > one.login.Return {
				turns = append(turns, turn{one.login.Return, true, one.login}, turn{one.seen, false, one.login})
			}
		}

		if most == 0 {
			continue
		}

		slices.SortFunc(turns, func(a, b turn) int {
			switch {
			case a.at != b.at:
				return cmp.Compare(a.at, b.at)
			case b.begin: // sessions that end at this moment are gone
				return -1
			}
			return 1
		})

		had := 0
		for _, t := range turns {
			if !t.begin {
				had--
				continue
			}

			j.Looked[lookedAtOnce]++
			if had++; had > most {
				report(j, t.login, "%s has %d sessions at %s, %d are allowed", user, had, t.at, most)
			}
		}
	}
}

// judgeRefreshes checks that no refresh token is accepted after the grace period that begins with its first exchange, in shard
// time.
func judgeRefreshes(j *models.Judged, ops []history.Op) {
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
		if since := ops[i].Trace.Time.Sub(at); exchanged && since >= time.Duration(sessions.Grace)*time.Millisecond {
			j.Looked[lookedOld]++
			if out.Reason == "" {
				report(j, &ops[i], "a refresh token is accepted %s after it was exchanged", since)
			}
		}
	}
}

// judgeRotations checks that no refresh token is accepted after a rotation that began when the token was already issued.
func judgeRotations(j *models.Judged, ops []history.Op) {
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

		j.Looked[lookedRotated]++
		if out.Reason == "" {
			report(j, &ops[i], "a refresh token from before a rotation is accepted")
		}
	}
}

// judgeVersions checks that each version of a session's attributes is written only once, and that all readers see the
// same.
func judgeVersions(j *models.Judged, ops []history.Op) {
	type version struct {
		session string
		number  uint32
	}

	made := make(map[version]*history.Op)
	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || in.Kind != KindSet {
			continue
		}

		v := version{in.Session, out.Version}
		j.Looked[lookedVersions]++
		if other := made[v]; other != nil {
			report(j, &ops[i], "version %d of the attributes was written twice, also by %s", v.number, other.Process)
		}

		made[v] = &ops[i]
		if in.Version != nil && out.Version != *in.Version+1 {
			report(j, &ops[i], "version %d of the attributes replaced version %d", out.Version, *in.Version)
		}
	}

	for i := range ops {
		in, out, ok := sessionOp(&ops[i])
		if !ok || (in.Kind != KindValidate && in.Kind != KindGet) || (!out.Valid && !out.lives()) {
			continue
		}
		if op := made[version{in.Session, out.Version}]; op != nil && op.Input.(Op).Value != out.Value {
			report(j, &ops[i], "version %d of the attributes is %q, but was written as %q", out.Version, out.Value, op.Input.(Op).Value)
		}
	}
}

// judgeSaved checks that deleted sessions are neither found nor saved again, and that saved sessions are found until
// they are deleted.
func judgeSaved(j *models.Judged, ops []history.Op) {
	type known struct{ saved, dropped, safe time.Duration }
	of := make(map[string]*known)
	for i := range ops {
		op := &ops[i]
		in, ok := op.Input.(Op)
		if !ok || op.Outcome == history.Failed || (in.Kind != KindSave && in.Kind != KindDrop) {
			continue
		}

		k := of[in.Token]
		if k == nil {
			k = &known{never, never, never}
			of[in.Token] = k
		}

		_, out, told := sessionOp(op)
		switch {
		case in.Kind == KindDrop:
			k.safe = min(k.safe, op.Call)
			if told && out.Found { // deleting a session that does not exist has no effect on later ones
				k.dropped = min(k.dropped, op.Return)
			}
		case told:
			k.saved = min(k.saved, op.Return)
		}
	}

	for i := range ops {
		op := &ops[i]
		in, out, ok := sessionOp(op)
		k := of[in.Token]
		if !ok || k == nil || (in.Kind != KindFind && in.Kind != KindSave) {
			continue
		}

		if k.dropped < op.Call {
			j.Looked[lookedSaved]++
			if in.Kind == KindSave || out.Found {
				report(j, op, "a saved session exists, but its deletion had been acknowledged at %s", k.dropped)
			}
		}

		if in.Kind == KindFind && k.saved < op.Call && op.Return < k.safe {
			j.Looked[lookedKept]++
			if !out.Found {
				report(j, op, "a session that was saved at %s is not found, but nobody deleted it", k.saved)
			}
		}
	}
}
