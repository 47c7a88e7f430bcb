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
// A step has the same number in all shards, and its call names all counters that the request has in the shard. So a
// shard that has recorded the number has executed the step for all these counters, and both halves of a split inherit
// this record. A retry may therefore get the result of a larger part (see narrow). With an outdated topology, it may also
// get the result of a smaller one (see propose).

// part has the limits of a request that are in one group.
type part struct {
	group  uint32
	weight uint32 // for all limits of the part
	limits []limits.Limit
	at     []int // indexes of the limits in plan.matches

	result limits.TakeResult // of the first step; it has no limits until the group has answered
	time   fsm.Time
}

var errMoved = fsm.Errorf(fsm.Moved, "the counters are no longer all in this shard")

// shardAt is like serve.ShardAt. All parts of a request must come from one topology, or they could overlap.
func shardAt(t *catalog.Topology, slot uint16) (uint32, error) {
	for i := range t.Shards {
		if s := &t.Shards[i]; s.First <= slot && slot <= s.Last {
			return s.ID, nil
		}
	}
	return 0, serve.ErrNoTopology
}

// each runs f for all parts concurrently. If f returns fsm.Moved, the part is divided, and f runs for the new parts.
func (p *plan) each(f func(*part) error) (err error) {
	p.parts, err = p.visit(p.parts, f)
	return err
}

// visit is like each, for some of the parts. It returns them as they are divided afterwards.
func (p *plan) visit(parts []part, f func(*part) error) ([]part, error) {
	divided := make([][]part, len(parts))
	errs := make([]error, len(parts))
	var running sync.WaitGroup
	for i := range parts {
		running.Go(func() {
			divided[i], errs[i] = parts[i:i+1], f(&parts[i])
			if next := p.follow(&parts[i], errs[i]); next != nil {
				divided[i], errs[i] = p.visit(next, f)
			}
		})
	}
	running.Wait()
	return slices.Concat(divided...), errors.Join(errs...)
}

// follow returns the parts that replace a part whose call failed with err. It returns nil if err is final.
func (p *plan) follow(old *part, err error) []part {
	if serve.CodeOf(err) != fsm.Moved {
		return nil
	}

	parts, _ := old.divide(p.node.Topology()) // without parts, the caller reports err
	if len(parts) == 1 && parts[0].group == old.group {
		return nil
	}
	return parts
}

// divide returns a part for each shard that has some of the limits.
func (p *part) divide(t *catalog.Topology) ([]part, error) {
	var parts []part
	for i, l := range p.limits {
		group, err := shardAt(t, l.Home.Slot)
		if err != nil {
			return nil, err
		}

		at := slices.IndexFunc(parts, func(x part) bool { return x.group == group })
		if at < 0 {
			at = len(parts)
			result := limits.TakeResult{Allowed: p.result.Allowed, Hold: p.result.Hold}
			parts = append(parts, part{group: group, weight: p.weight, result: result, time: p.time})
		}

		x := &parts[at]
		l.Home.Known = true

		x.limits, x.at = append(x.limits, l), append(x.at, p.at[i])
		if len(p.result.Limits) == len(p.limits) {
			x.result.Limits = append(x.result.Limits, p.result.Limits[i])
		}
	}

	return parts, nil
}

// divisible reports whether a split can separate the limits.
func (p *part) divisible() bool {
	return slices.ContainsFunc(p.limits, func(l limits.Limit) bool { return l.Home.Known && l.Home != p.limits[0].Home })
}

// propose executes a step of a part. A shard answers from its records without looking at the call, so such an answer is
// only accepted if the shard still has the whole part. Otherwise the error is fsm.Moved.
func (p *plan) propose(ctx context.Context, c serve.Caller, x *part, id serve.CallID, call fsm.Call) (body []byte, out fsm.FrameOutcome, err error) {
	if out, err = c.Propose(ctx, x.group, id, call); err != nil {
		return nil, out, err
	}

	if c.Named && (out.Replayed || out.Code == fsm.Conflict) && x.divisible() {
		if err := p.node.CatchUp(ctx, x.group); err != nil {
			return nil, out, fmt.Errorf("%w: look for splits: %s", fsm.ErrOutcomeUnknown, err.Error())
		}
		if p.follow(x, errMoved) != nil {
			return nil, out, errMoved
		}
	}

	body, err = serve.Only(out)
	return body, out, err
}

// narrow removes the results of other limits, if an earlier attempt had them in the same part.
func (p *part) narrow() {
	if len(p.result.Limits) <= len(p.limits) {
		return
	}

	own := make([]limits.LimitResult, len(p.limits))
	for i := range p.limits {
		at := indexOfPolicy(p.result.Limits, p.limits[i].Policy)
		if at < 0 { // the policies have changed
			return
		}
		own[i] = p.result.Limits[at]
	}

	p.result.Limits = own
}

func indexOfPolicy(results []limits.LimitResult, policy uint32) int {
	return slices.IndexFunc(results, func(r limits.LimitResult) bool { return r.Policy == policy })
}

// merge combines the results of all parts. If a repeated request was first decided under other policies, the number of
// results can differ from the number of limits.
func (p *plan) merge() decision {
	d := decision{allowed: true, results: make([]limits.LimitResult, len(p.matches))}
	for i := range p.parts {
		x := &p.parts[i]
		x.narrow()
		d.allowed = d.allowed && x.result.Allowed
		d.now = max(d.now, x.time)

		if len(x.result.Limits) != len(x.at) {
			d.results = append(d.results, x.result.Limits...)
			continue
		}

		for j, at := range x.at {
			d.results[at] = x.result.Limits[j]
		}
	}

	return d
}

// hold returns the hold with the given id on all counters of the part.
func (p *part) hold(id uint64) *hold {
	h := &hold{group: p.group, id: id}
	for i := range p.limits {
		l := &p.limits[i]
		if h.keys = append(h.keys, l.Key); l.Home.Known {
			h.homes = append(h.homes, l.Home.Slot)
		}
	}
	return h
}

// bySlot returns a part for each slot. No split can divide these parts.
func (p *plan) bySlot() []part {
	var parts []part
	for _, x := range p.parts {
		for i, l := range x.limits {
			at := slices.IndexFunc(parts, func(y part) bool { return y.limits[0].Home == l.Home })
			if at < 0 {
				at, parts = len(parts), append(parts, part{group: x.group, weight: x.weight})
			}
			parts[at].limits, parts[at].at = append(parts[at].limits, l), append(parts[at].at, x.at[i])
		}
	}
	return parts
}
