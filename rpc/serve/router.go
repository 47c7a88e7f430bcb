package serve

import (
	"context"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Groups is the part of a Node that reaches the leaders of groups, except that calls go only to the group named.
type Groups interface {
	Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error)
	Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	Topology() *catalog.Topology
	CatchUp(ctx context.Context, group uint32) error
}

// Router implements Do, Propose and Query of a Node. It forwards calls whose slots have moved in a split.
//
// A call goes to the shard of its first slot, even if that shard lacks the others: an earlier attempt may have been
// executed before they were separated, and only that shard's windows are sure to have the result. So a result is
// fsm.Moved only if the call was never executed and no shard has all its slots. The topology then shows this.
type Router struct{ Groups Groups }

type noForwardKey struct{}

// NoForward returns a context in which a Node does not forward calls, for callers that must know which shard answered.
func NoForward(ctx context.Context) context.Context {
	return context.WithValue(ctx, noForwardKey{}, true)
}

// Do implements Node. The index and time are from the execution of the first call.
func (r Router) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	out, err := r.Groups.Do(ctx, group, calls)
	if err != nil || !forwards(ctx, out.Results) {
		return out, err
	}

	executed := slices.ContainsFunc(out.Results, func(r fsm.Result) bool { return !isMoved(r) })
	err = r.forward(ctx, group, calls, out.Results, func(shard uint32, part []fsm.Call, first bool) ([]fsm.Result, error) {
		next, err := r.Do(ctx, shard, part)
		if err == nil {
			err = next.Err()
		}

		if first {
			out.Index = next.Index
			out.Time = next.Time
		}

		executed = executed || err == nil
		return next.Results, err
	})
	if err != nil && executed {
		err = fmt.Errorf("%w: only some calls were executed: %s", fsm.ErrOutcomeUnknown, err.Error())
	}

	return out, err
}

// Propose implements Node. It forwards only frames with a single call of a one-shot client. Other clients number their
// frames for each shard.
func (r Router) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	out, err := r.Groups.Propose(ctx, group, f)
	if err != nil || !f.Forwardable() || !forwards(ctx, out.Results) {
		return out, err
	}

	shard, err := r.target(ctx, group, out.Results[0])
	if err != nil || shard == group {
		return out, err
	}
	return r.Propose(ctx, shard, f)
}

// Query implements Node. The position is from the shard that answered the first call.
func (r Router) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	results, applied, err := r.Groups.Query(ctx, group, calls)
	if err != nil || !forwards(ctx, results) {
		return results, applied, err
	}

	err = r.forward(ctx, group, calls, results, func(shard uint32, part []fsm.Call, first bool) ([]fsm.Result, error) {
		answers, at, err := r.Query(ctx, shard, part)
		if first {
			applied = at
		}
		return answers, err
	})
	return results, applied, err
}

func isMoved(r fsm.Result) bool { return r.Code == fsm.Moved }

func forwards(ctx context.Context, results []fsm.Result) bool {
	return slices.ContainsFunc(results, isMoved) && ctx.Value(noForwardKey{}) == nil
}

// forward sends the calls that have moved away from group to their shards, and replaces their results. first reports
// whether a part begins with the first call.
func (r Router) forward(ctx context.Context, group uint32, calls []fsm.Call, results []fsm.Result,
	send func(shard uint32, part []fsm.Call, first bool) ([]fsm.Result, error),
) error {
	var shards []uint32
	positions := make(map[uint32][]int)
	for i, result := range results {
		shard, err := r.target(ctx, group, result)
		if err != nil {
			return err
		}
		if shard != group && positions[shard] == nil {
			shards = append(shards, shard)
		}
		positions[shard] = append(positions[shard], i)
	}

	for _, shard := range shards {
		var part []fsm.Call
		for _, i := range positions[shard] {
			part = append(part, calls[i])
		}

		answers, err := send(shard, part, positions[shard][0] == 0)
		if err != nil {
			return err
		}

		for k, i := range positions[shard] {
			results[i] = answers[k]
		}
	}

	return nil
}

// target returns the shard for a call that got a result from group. It returns group if the result is final.
func (r Router) target(ctx context.Context, group uint32, result fsm.Result) (uint32, error) {
	slots, moved := fsm.MovedSlots(result.Err())
	if !moved {
		return group, nil
	}
	return ShardAfter(ctx, r.Groups, group, slots.First)
}

// ShardAfter returns the shard to ask for a slot after asking group. It returns group only if that still has the slot.
func ShardAfter(ctx context.Context, n Groups, group uint32, slot uint16) (uint32, error) {
	if shard, err := ShardAt(n, slot); err != nil || shard != group {
		return shard, err
	}
	if err := n.CatchUp(ctx, group); err != nil {
		return 0, fmt.Errorf("find the other half of shard %d: %w", group, err)
	}
	return ShardAt(n, slot)
}
