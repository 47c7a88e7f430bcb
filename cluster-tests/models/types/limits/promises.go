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

// judgePromises compares the responses to clients with the rules of the limits, without log and model: no interval may
// have more admissions than the rules promise. Each resource has one limit, which counts by client and does not change.
//
// Checks took their tokens at the shard time in their answers, so all of them are counted. Leased tokens count only in
// intervals in which they were surely spent. at returns the earliest and the latest shard time at a moment of the
// history. If it is nil, leases are left out.
func judgePromises(ops []history.Op, rules map[string]limits.Params, at models.ShardTimes) models.Judged {
	judged := 0
	var broken []models.Violation

	byCounter := make(map[[2]string][]*history.Op)
	for i := range ops {
		if in, ok := ops[i].Input.(Op); ok && rules[in.Request.Resource].Algorithm != 0 && ops[i].Outcome != history.Failed {
			key := [2]string{in.Request.Resource, in.Request.Client}
			byCounter[key] = append(byCounter[key], &ops[i])
		}
	}

	for key, ops := range byCounter {
		for _, since := range betweenResets(ops) {
			a := newAdmissions(rules[key[0]])
			judged += a.observe(since, at)
			err := a.check()
			if err == nil { // tokens of unknown moment can hide a violation; see known
				err = a.known().check()
			}
			if err != nil {
				broken = append(broken, models.Violationf(models.BrokenPromise, "%s of %s: according to the responses to clients, %v", key[0], key[1], err))
			}
		}
	}

	slices.SortFunc(broken, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	return models.Judged{Violations: broken, Looked: map[string]int{"allowed requests compared with the limits, without the log": judged}}
}

// betweenResets splits the operations on a counter at the resets. The operations are in the order of their calls. Those
// that overlap a reset are left out.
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
		clear := op.Input.(Op).Kind != KindReset
		for _, r := range resets {
			switch {
			case op.Call > r.Return:
				part++
			case op.Return >= r.Call:
				clear = false
			}
		}

		if clear {
			parts[part] = append(parts[part], op)
		}
	}

	return parts
}

// observe adds what callers were allowed and returns the number of responses.
func (a *admissions) observe(ops []*history.Op, at models.ShardTimes) (judged int) {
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
			if at == nil {
				continue
			}

			// The moment of use is unknown, so from and to are swapped; see admission.
			begin, _ := at(op.Call)
			_, end := at(op.Return)
			a.all = append(a.all, admission{from: end, to: begin, n: n})
		case in.Kind != KindCheck && in.Kind != KindLease:
			continue
		case a.rules.Algorithm == limits.Concurrency:
			a.all = append(a.all, admission{now, a.freed(ops[i+1:], op, now), n})
		default:
			a.all = append(a.all, admission{now, now, n})
		}
		judged++
	}

	return judged
}

// freed returns until when a slot was surely in use: until its caller released it, or until it expired. A release of
// unknown outcome may have freed it at once.
func (a *admissions) freed(later []*history.Op, op *history.Op, now fsm.Time) fsm.Time {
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
