package serve

import (
	"context"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// Groups sends calls to the leader of a given Raft group. Its methods correspond to those of Node, but do not handle splits:
// a call whose slots have moved returns fsm.Moved. Router adds the forwarding.
type Groups interface {
	Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error)
	Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error)
	Topology() *catalog.Topology
	CatchUp(ctx context.Context, group uint32) error
}

// Router implements Node.Do, Node.Propose and Node.Query on top of Groups. It forwards calls whose slots have moved in
// a split.
//
// A call is forwarded to the shard that owns its first slot, even if that shard does not own the others. An earlier
// attempt may have been executed before a split separated the slots, and only that shard is guaranteed to have the
// idempotency record. A final result of fsm.Moved therefore means that the call was never executed and that no single
// shard owns all its slots. By then, the node's topology reflects the split.
type Router struct{ Groups Groups }

type noForwardKey struct{}

// NoForward returns a context in which a Node returns fsm.Moved instead of forwarding a call. It is for callers that
// must know which shard produced a result.
func NoForward(ctx context.Context) context.Context {
	return context.WithValue(ctx, noForwardKey{}, true)
}

// Do implements Node. The outcome's log index and shard time come from the shard that executed the first call. If forwarding
// fails after some calls were executed, the error is fsm.ErrOutcomeUnknown.
func (r Router) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	out, err := r.Groups.Do(ctx, group, calls)
	if err != nil {
		return out, err
	}
	if !shouldForward(ctx, out.Results) {
		return out, nil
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

// Propose implements Node. It only forwards frames that have a single call and a one-shot client ID (see fsm.OneShotClientID).
// Other clients number their frames per shard, so their sequence numbers are meaningless in another shard.
func (r Router) Propose(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error) {
	out, err := r.Groups.Propose(ctx, group, f)
	if err != nil {
		return out, err
	}
	if !f.Forwardable() || !shouldForward(ctx, out.Results) {
		return out, nil
	}

	shard, err := r.target(ctx, group, out.Results[0])
	if err != nil {
		return out, err
	}
	if shard == group {
		return out, nil
	}
	return r.Propose(ctx, shard, f)
}

// Query implements Node. The log position comes from the shard that executed the first call.
func (r Router) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	results, applied, err := r.Groups.Query(ctx, group, calls)
	if err != nil {
		return results, applied, err
	}
	if !shouldForward(ctx, results) {
		return results, applied, nil
	}

	err = r.forward(ctx, group, calls, results, func(shard uint32, part []fsm.Call, first bool) ([]fsm.Result, error) {
		partResults, at, err := r.Query(ctx, shard, part)
		if first {
			applied = at
		}
		return partResults, err
	})
	return results, applied, err
}

func isMoved(r fsm.Result) bool { return r.Code == fsm.Moved }

func shouldForward(ctx context.Context, results []fsm.Result) bool {
	return slices.ContainsFunc(results, isMoved) && ctx.Value(noForwardKey{}) == nil
}

// forward groups the calls that have moved out of group by their new shard, calls send once for each such shard, and
// replaces those calls' elements of results with the new results. send's argument first is true for the part that includes calls[0].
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

		partResults, err := send(shard, part, positions[shard][0] == 0)
		if err != nil {
			return err
		}

		for k, i := range positions[shard] {
			results[i] = partResults[k]
		}
	}

	return nil
}

// target returns the shard to forward a call to, given the result that group returned for it. It returns group if the
// result is final.
func (r Router) target(ctx context.Context, group uint32, result fsm.Result) (uint32, error) {
	slots, moved := fsm.MovedSlots(result.Err())
	if !moved {
		return group, nil
	}
	return NextShard(ctx, r.Groups, group, slots.First)
}

// NextShard returns the shard to try next for a slot, after group has been tried. It refreshes the topology if
// necessary, and returns group only if that shard still owns the slot.
func NextShard(ctx context.Context, n Groups, group uint32, slot uint16) (uint32, error) {
	shard, err := ShardAt(n, slot)
	if err != nil {
		return 0, err
	}
	if shard != group {
		return shard, nil
	}

	// The topology still points to the same shard, but it may predate a split.
	if err := n.CatchUp(ctx, group); err != nil {
		return 0, fmt.Errorf("find the other half of shard %d: %w", group, err)
	}
	return ShardAt(n, slot)
}
