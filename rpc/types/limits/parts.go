package limits

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file sends the parts of a request to their shards, which may split at any time.
//
// Each step of a request (see coordinate.go) has a call number, by which shards deduplicate it. The number is the same in every
// shard, and the command sent to a shard lists all of the request's counters in that shard.
// A shard that has recorded the number has therefore executed the step for all those counters, and both shards that result from a
// split inherit the stored result. As a consequence, a retry may get the stored result of a larger part (see narrow) or, if its
// topology is outdated, of a smaller one (see propose).

// part is the subset of a request's limits that is sent to one group in one command.
type part struct {
	group        uint32
	weight       uint32 // for all limits of the part
	limits       []limits.Limit
	matchIndexes []int // indexes of the limits in plan.matches
	ordinal      int   // how many earlier parts have the same group; only Envoy's requests can have several

	result limits.TakeResult // result of the first step; Limits is empty until the group has responded
	time   fsm.Time          // shard time of result
}

// accepts reports whether a limit with the given group and weight can be added to the part.
func (p *part) accepts(group, weight uint32) bool {
	return p.group == group && p.weight == weight && len(p.limits) < limits.MaxLimits
}

var errMoved = fsm.Errorf(fsm.Moved, "the counters are no longer all in this shard")

// each runs f for all parts concurrently. If f returns fsm.Moved, the part is divided, and f runs for the new parts.
func (p *plan) each(f func(*part) error) (err error) {
	p.parts, err = p.visit(p.parts, f)
	return err
}

// visit implements each for a subset of the parts. It returns the parts that remain after any divisions.
func (p *plan) visit(parts []part, f func(*part) error) ([]part, error) {
	divided := make([][]part, len(parts))
	errs := make([]error, len(parts))
	var wg sync.WaitGroup
	for i := range parts {
		wg.Go(func() {
			divided[i] = parts[i : i+1]
			errs[i] = f(&parts[i])

			if next := p.partsAfterSplit(&parts[i], errs[i]); next != nil {
				divided[i], errs[i] = p.visit(next, f)
			}
		})
	}

	wg.Wait()
	return slices.Concat(divided...), errors.Join(errs...)
}

// partsAfterSplit returns the parts that replace old after a shard split. It does so if err is fsm.Moved and this node's topology
// already shows the new shards.
// Otherwise it returns nil, and err is final.
func (p *plan) partsAfterSplit(old *part, err error) []part {
	if serve.CodeOf(err) != fsm.Moved {
		return nil
	}

	parts, _ := old.divide(p.node.Topology()) // without parts, the caller reports err
	if len(parts) == 1 && parts[0].group == old.group {
		return nil
	}
	return parts
}

// divide regroups the part's limits by the shards that own them in t, and returns one part per shard.
func (p *part) divide(t *catalog.Topology) ([]part, error) {
	var parts []part
	for i, l := range p.limits {
		shard, err := serve.ShardIn(t, l.Home.Slot)
		if err != nil {
			return nil, err
		}

		at := slices.IndexFunc(parts, func(pt part) bool { return pt.group == shard.ID })
		if at < 0 {
			at = len(parts)
			result := limits.TakeResult{Allowed: p.result.Allowed, Hold: p.result.Hold}
			parts = append(parts, part{group: shard.ID, weight: p.weight, ordinal: p.ordinal, result: result, time: p.time})
		}

		pt := &parts[at]
		pt.limits = append(pt.limits, l)
		pt.matchIndexes = append(pt.matchIndexes, p.matchIndexes[i])
		if len(p.result.Limits) == len(p.limits) {
			pt.result.Limits = append(pt.result.Limits, p.result.Limits[i])
		}
	}

	return parts, nil
}

// divisible reports whether a split could separate the part's limits, because they are in different hash slots.
func (p *part) divisible() bool {
	return slices.ContainsFunc(p.limits, func(l limits.Limit) bool { return l.Home != p.limits[0].Home })
}

// propose executes one step of a part. A shard returns a stored result by call id without looking at the call, so after a
// split that result may cover only some of the part's counters. It is therefore accepted only if the shard still has the
// whole part. Otherwise the error is fsm.Moved.
func (p *plan) propose(ctx context.Context, c serve.Caller, pt *part, id serve.CallID, call fsm.Call) (body []byte, out fsm.FrameOutcome, err error) {
	// Parts with the same group need different identities, or the group would take one for a retry of the other.
	if pt.ordinal > 0 {
		c = c.ForItem(p.node, pt.ordinal)
	}

	if out, err = c.Propose(ctx, pt.group, id, call); err != nil {
		return nil, out, err
	}

	fromRecord := out.Replayed || out.Code == fsm.Conflict
	if c.Idempotent && fromRecord && pt.divisible() {
		if err := p.node.CatchUp(ctx, pt.group); err != nil {
			return nil, out, fmt.Errorf("%w: look for splits: %s", fsm.ErrOutcomeUnknown, err.Error())
		}
		if p.partsAfterSplit(pt, errMoved) != nil {
			return nil, out, errMoved
		}
	}

	body, err = serve.SingleResult(out)
	return body, out, err
}

// dropExtraResults drops the results of limits that are not in the part. Such extra results appear when the shard returns the stored result
// of an earlier attempt that sent a larger part.
func (p *part) dropExtraResults() {
	if len(p.result.Limits) <= len(p.limits) {
		return
	}

	narrowed := make([]limits.LimitResult, len(p.limits))
	for i := range p.limits {
		at := indexOfPolicy(p.result.Limits, p.limits[i].Policy)
		if at < 0 { // the policies have changed
			return
		}
		narrowed[i] = p.result.Limits[at]
	}

	p.result.Limits = narrowed
}

func indexOfPolicy(results []limits.LimitResult, policy uint32) int {
	return slices.IndexFunc(results, func(r limits.LimitResult) bool { return r.Policy == policy })
}

// merge combines the results of all parts. If the policies have changed since the first attempt of a retried request, the number of
// results can differ from the number of limits.
func (p *plan) merge() decision {
	d := decision{allowed: true, results: make([]limits.LimitResult, len(p.matches))}
	for i := range p.parts {
		pt := &p.parts[i]
		pt.dropExtraResults()
		d.allowed = d.allowed && pt.result.Allowed
		d.now = max(d.now, pt.time)

		if len(pt.result.Limits) != len(pt.matchIndexes) {
			d.results = append(d.results, pt.result.Limits...)
			continue
		}

		for j, at := range pt.matchIndexes {
			d.results[at] = pt.result.Limits[j]
		}
	}

	return d
}

// hold returns the hold with the given id on all counters of the part.
func (p *part) hold(id uint64) *hold { return p.holdOn(id, func(int) bool { return true }) }

// holdOn returns the hold with the given id on those counters that include selects by their index in p.limits.
func (p *part) holdOn(id uint64, include func(i int) bool) *hold {
	h := &hold{group: p.group, id: id}
	for i := range p.limits {
		if include(i) {
			h.keys = append(h.keys, p.limits[i].Key)
			h.homes = append(h.homes, p.limits[i].Home.Slot)
		}
	}
	return h
}

// bySlot regroups the plan's limits into one part per hash slot. No split can divide these parts.
func (p *plan) bySlot() []part {
	var parts []part
	for _, pt := range p.parts {
		for i, l := range pt.limits {
			at := slices.IndexFunc(parts, func(other part) bool { return other.limits[0].Home == l.Home })
			if at < 0 {
				at = len(parts)
				parts = append(parts, part{group: pt.group, weight: pt.weight})
			}

			parts[at].limits = append(parts[at].limits, l)
			parts[at].matchIndexes = append(parts[at].matchIndexes, pt.matchIndexes[i])
		}
	}
	return parts
}
