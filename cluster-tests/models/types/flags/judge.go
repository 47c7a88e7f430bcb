package flags

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// revision collects the writes and observations that belong to one revision of the flag set.
type revision struct {
	writes []write // writes acknowledged with this revision; more than one is a violation
	// killWrites are the acknowledged kills and lifts that must be in effect at this revision. They are kept apart from writes
	// because a kill or lift that changes nothing creates no revision.
	killWrites   []write
	observations []observation
}

// checker groups writes and observations by revision, and collects the violations among them.
type checker struct {
	revisions  []revision
	unknown    []write // writes whose outcome is unknown
	violations []models.Violation
}

// at returns the writes and observations of revision n, growing c.revisions if necessary.
func (c *checker) at(n uint32) *revision {
	for int(n) >= len(c.revisions) {
		c.revisions = append(c.revisions, revision{})
	}
	return &c.revisions[n]
}

func (c *checker) violate(format string, args ...any) {
	c.violations = append(c.violations, models.Violationf(models.KindFlag, format, args...))
}

// judge checks a history. ops must be sorted by call time, and observations by the time at which they were served.
func judge(ops []history.Op, observations []observation) models.CheckResult {
	var c checker
	writes, waits := c.addOps(ops)

	// The revision that an SDK or node serves must never decrease.
	lastRevision := make(map[string]uint32)
	for _, v := range observations {
		if v.revision < lastRevision[v.source] {
			c.violate("%s went back from revision %d to %d", v.source, lastRevision[v.source], v.revision)
		}
		lastRevision[v.source] = v.revision
		r := c.at(v.revision)
		r.observations = append(r.observations, v)
	}

	c.replay()
	return models.CheckResult{Violations: c.violations, Examined: map[string]int{
		"acknowledged writes of flags": writes, "waits for a revision of flags": waits, "states of flags in SDKs and nodes": len(observations),
	}}
}

// addOps groups the writes by revision, and checks that the revisions in all responses are consistent with real-time order.
// It returns the numbers of acknowledged writes and of successful waits.
func (c *checker) addOps(ops []history.Op) (writes, waits int) {
	var byCallTime []history.Op
	for _, op := range ops {
		if w, ok := op.Input.(write); ok && op.Outcome == history.Unknown {
			c.unknown = append(c.unknown, w)
		} else if _, ok := op.Output.(uint32); ok && op.Input.DataType() == name {
			byCallTime = append(byCallTime, op)
		}
	}

	byReturnTime := slices.SortedFunc(slices.Values(byCallTime), func(a, b history.Op) int { return cmp.Compare(a.Return, b.Return) })
	var minRevision uint32 // the highest revision that any operation returned before op was called
	for _, op := range byCallTime {
		for ; byReturnTime[0].Return < op.Call; byReturnTime = byReturnTime[1:] {
			minRevision = max(minRevision, byReturnTime[0].Output.(uint32))
		}

		got := op.Output.(uint32)
		switch in := op.Input.(type) {
		case wait:
			waits++
			if got < in.Revision {
				c.violate("%s waited for revision %d and then evaluated revision %d", op.Process, in.Revision, got)
			}
		case write:
			writes++
			switch r := c.at(max(got, minRevision)); {
			case in.Action == kill || in.Action == lift:
				r.killWrites = append(r.killWrites, in)
			case got <= minRevision:
				c.violate("%v got revision %d, but revision %d existed before its call", in, got, minRevision)
			default:
				r.writes = append(r.writes, in)
			}
		}
	}

	return writes, waits
}

// replay applies the writes in revision order. Any write with an unknown outcome may have created a revision that was never
// acknowledged, so replay tracks a set of possible values per flag, and narrows it down with each observation.
func (c *checker) replay() {
	var possible [len(state{})][]int64
	for flag := range possible {
		possible[flag] = []int64{0}
	}

	unexplained := 0 // number of revisions that no acknowledged write created
	for n, r := range c.revisions {
		causes := r.writes
		if len(causes) > 1 {
			c.violate("revision %d was acknowledged to several writes: %v", n, causes)
		}

		if n > 0 && len(causes) == 0 {
			causes = slices.Concat(r.killWrites, c.unknown)
			if len(r.killWrites) == 0 {
				unexplained++
			}
		}

		for flag, values := range possible {
			if len(causes) > 0 {
				values = possibleValues(causes, flag, values)
			}
			possible[flag] = c.narrow(n, flag, values)
		}
	}

	if unexplained > len(c.unknown) {
		c.violate("%d revisions belong to no acknowledged write, but only %d writes have an unknown outcome", unexplained, len(c.unknown))
	}
}

// possibleValues returns every value that a flag can have if exactly one of writes is applied to one of the values in before.
func possibleValues(writes []write, flag int, before []int64) (after []int64) {
	for _, w := range writes {
		for _, value := range before {
			after = append(after, w.valueAfter(flag, value))
		}
	}

	slices.Sort(after)
	return slices.Compact(after)
}

// narrow checks the observations, kills and lifts of revision n against a flag's possible values. It returns the values that
// are still possible.
func (c *checker) narrow(n, flag int, values []int64) []int64 {
	for _, v := range c.revisions[n].observations {
		if got := v.state[flag]; slices.Contains(values, got) {
			values = []int64{got}
		} else {
			c.violate("%s served %d for flag %d at revision %d, but the writes give %v", v.source, got, flag, n, values)
		}
	}

	for _, w := range c.revisions[n].killWrites {
		if !slices.ContainsFunc(values, func(value int64) bool { return w.valueAfter(flag, value) == value }) {
			c.violate("%v was acknowledged, but is not in effect at revision %d", w, n)
		}
	}
	return values
}
