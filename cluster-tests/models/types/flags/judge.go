package flags

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// revision is what is known about one revision of the set.
type revision struct {
	writes []write // acknowledged with this revision; there must not be two
	// switches are acknowledged kills and lifts that must be in effect. A switch that changes nothing creates no revision.
	switches []write
	views    []view
}

// ledger sorts writes and views by revision.
type ledger struct {
	revisions  []revision
	unknown    []write
	violations []models.Violation
}

func (l *ledger) at(n uint32) *revision {
	for int(n) >= len(l.revisions) {
		l.revisions = append(l.revisions, revision{})
	}
	return &l.revisions[n]
}

func (l *ledger) violate(format string, args ...any) {
	l.violations = append(l.violations, models.Violationf(models.BrokenFlag, format, args...))
}

// judge checks operations, in the order of their calls, and views, in the order in which they were served.
func judge(ops []history.Op, views []view) models.Judged {
	var l ledger
	writes, waits := l.addOps(ops)

	last := make(map[string]uint32)
	for _, v := range views {
		if v.revision < last[v.by] {
			l.violate("%s went back from revision %d to %d", v.by, last[v.by], v.revision)
		}
		last[v.by] = v.revision
		r := l.at(v.revision)
		r.views = append(r.views, v)
	}

	l.replay()
	return models.Judged{Violations: l.violations, Looked: map[string]int{
		"acknowledged writes of flags": writes, "waits for a revision of flags": waits, "states of flags in SDKs and nodes": len(views),
	}}
}

// addOps adds the writes, and checks that the revisions in all responses are consistent with real-time order.
func (l *ledger) addOps(ops []history.Op) (writes, waits int) {
	var called []history.Op
	for _, op := range ops {
		if w, ok := op.Input.(write); ok && op.Outcome == history.Unknown {
			l.unknown = append(l.unknown, w)
		} else if _, ok := op.Output.(uint32); ok && op.Input.DataType() == name {
			called = append(called, op)
		}
	}

	returned := slices.SortedFunc(slices.Values(called), func(a, b history.Op) int { return cmp.Compare(a.Return, b.Return) })
	var known uint32 // the highest revision that was returned before the call
	for _, op := range called {
		for ; returned[0].Return < op.Call; returned = returned[1:] {
			known = max(known, returned[0].Output.(uint32))
		}

		got := op.Output.(uint32)
		switch in := op.Input.(type) {
		case wait:
			waits++
			if got < in.Revision {
				l.violate("%s waited for revision %d and then evaluated revision %d", op.Process, in.Revision, got)
			}
		case write:
			writes++
			switch r := l.at(max(got, known)); {
			case in.Action == kill || in.Action == lift:
				r.switches = append(r.switches, in)
			case got <= known:
				l.violate("%v got revision %d, but revision %d existed before its call", in, got, known)
			default:
				r.writes = append(r.writes, in)
			}
		}
	}

	return writes, waits
}

// replay executes the writes by revision. A revision that was not acknowledged may be any write of unknown outcome, so
// a flag has several possible values until a view shows which one it has.
func (l *ledger) replay() {
	var possible [len(state{})][]int64
	for flag := range possible {
		possible[flag] = []int64{0}
	}

	unclaimed := 0
	for n, r := range l.revisions {
		causes := r.writes
		if len(causes) > 1 {
			l.violate("revision %d was acknowledged to several writes: %v", n, causes)
		}

		if n > 0 && len(causes) == 0 {
			causes = slices.Concat(r.switches, l.unknown)
			if len(r.switches) == 0 {
				unclaimed++
			}
		}

		for flag, values := range possible {
			if len(causes) > 0 {
				values = outcomes(causes, flag, values)
			}
			possible[flag] = l.compare(n, flag, values)
		}
	}

	if unclaimed > len(l.unknown) {
		l.violate("%d revisions belong to no acknowledged write, but only %d writes have an unknown outcome", unclaimed, len(l.unknown))
	}
}

// outcomes returns the values that a flag can have after one of the writes.
func outcomes(writes []write, flag int, before []int64) (after []int64) {
	for _, w := range writes {
		for _, value := range before {
			after = append(after, w.after(flag, value))
		}
	}

	slices.Sort(after)
	return slices.Compact(after)
}

// compare checks the possible values of a flag against the views and switches of a revision, and returns those that remain.
func (l *ledger) compare(n, flag int, values []int64) []int64 {
	for _, v := range l.revisions[n].views {
		if got := v.state[flag]; slices.Contains(values, got) {
			values = []int64{got}
		} else {
			l.violate("%s served %d for flag %d at revision %d, but the writes give %v", v.by, got, flag, n, values)
		}
	}

	for _, w := range l.revisions[n].switches {
		if !slices.ContainsFunc(values, func(value int64) bool { return w.after(flag, value) == value }) {
			l.violate("%v was acknowledged, but is not in effect at revision %d", w, n)
		}
	}
	return values
}
