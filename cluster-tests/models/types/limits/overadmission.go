package limits

import (
	"cmp"
	"slices"

	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// checkOverAdmission verifies from the client history alone that no interval has more admissions than the rules allow.
// Each resource must have one limit, which is per client and never changes.
//
// A check takes its tokens at the shard time in its response. Leased tokens count only in intervals in which they were
// certainly spent. shardTimes converts a time on the history's clock to the earliest and latest possible shard time. If it is nil,
// leases are ignored.
func checkOverAdmission(ops []history.Op, rules map[string]limits.Params, shardTimes models.ShardTimes) models.CheckResult {
	checked := 0
	var violations []models.Violation

	byCounter := make(map[[2]string][]*history.Op)
	for i := range ops {
		if in, ok := ops[i].Input.(Op); ok && rules[in.Request.Resource].Algorithm != 0 && ops[i].Outcome != history.Failed {
			key := [2]string{in.Request.Resource, in.Request.Client}
			byCounter[key] = append(byCounter[key], &ops[i])
		}
	}

	for key, ops := range byCounter {
		for _, segment := range betweenResets(ops) {
			a := newAdmissions(rules[key[0]])
			checked += a.observe(segment, shardTimes)
			err := a.check()
			if err == nil { // inexact times can hide a violation; see withExactTimes
				err = a.withExactTimes().check()
			}
			if err != nil {
				violations = append(violations, models.Violationf(models.KindOverAdmission, "%s of %s: according to the responses to clients, %v", key[0], key[1], err))
			}
		}
	}

	slices.SortFunc(violations, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	return models.CheckResult{Violations: violations, Examined: map[string]int{"allowed requests compared with the limits, without the log": checked}}
}

// betweenResets splits the operations on a counter into the runs between its resets. ops must be sorted by call time.
// Operations that are concurrent with a reset are omitted.
func betweenResets(ops []*history.Op) (parts [][]*history.Op) {
	var resets []*history.Op
	for _, op := range ops {
		if op.Input.(Op).Kind == KindReset {
			resets = append(resets, op)
		}
	}

	parts = make([][]*history.Op, len(resets)+1)
	for _, op := range ops {
		part := 0
		include := op.Input.(Op).Kind != KindReset
		for _, r := range resets {
			switch {
			case op.Call > r.Return:
				part++
			case op.Return >= r.Call:
				include = false
			}
		}

		if include {
			parts[part] = append(parts[part], op)
		}
	}

	return parts
}

// observe records the allowed requests among ops and returns their number.
func (a *admissions) observe(ops []*history.Op, shardTimes models.ShardTimes) (checked int) {
	for i, op := range ops {
		in := op.Input.(Op)
		d, ok := op.Output.(sdklimits.Decision)
		if !ok || op.Outcome != history.Definite || !d.Allowed || d.Fallback {
			continue
		}

		n := int64(max(in.Request.Weight, 1))
		now := fsm.Time(op.Trace.Time.UnixMilli())

		switch {
		case in.Kind == KindLease && op.Trace.Shard == 0:
			if shardTimes == nil {
				continue
			}

			// The moment of use is unknown, so from and to are swapped; see admission.
			begin, _ := shardTimes(op.Call)
			_, end := shardTimes(op.Return)
			a.all = append(a.all, admission{from: end, to: begin, n: n})
		case in.Kind != KindCheck && in.Kind != KindLease:
			continue
		case a.rules.Algorithm == limits.Concurrency:
			a.all = append(a.all, admission{now, a.slotHeldUntil(ops[i+1:], op, now), n})
		default:
			a.all = append(a.all, admission{now, now, n})
		}
		checked++
	}

	return checked
}

// slotHeldUntil returns the last time at which the concurrency slot that op acquired was certainly in use. If the slot's
// release has an unknown outcome, it assumes that the slot was freed immediately.
func (a *admissions) slotHeldUntil(later []*history.Op, op *history.Op, now fsm.Time) fsm.Time {
	end := now + fsm.Time(a.rules.Window) - 1
	for _, r := range later {
		switch {
		case r.Process != op.Process || r.Input.(Op).Kind != KindRelease:
		case r.Outcome != history.Definite:
			return now
		default:
			return min(max(fsm.Time(r.Trace.Time.UnixMilli())-1, now), end)
		}
	}
	return end
}
