package check

import (
	"bytes"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// addChildren registers the shards that were split off parent, so that their logs are replayed on the inherited state.
func (r *replay) addChildren(parent *models.Shard, logs map[uint32][]Entry) {
	senders := make(map[[16]byte][16]byte)
	maps.Copy(senders, parent.Senders)

	for frame, moved := range parent.Moved {
		for _, i := range moved {
			senders[serve.ForwardClientID(frame.Client, parent.ID, frame.Seq, i)] = frame.Client
		}
	}

	for _, child := range parent.Children {
		if _, ok := logs[child.ID]; !ok || r.shards[child.ID] != nil {
			r.add(KindLog, nil, "shard %d splits at entry %d, but shard %d exists already or has no log", parent.ID, child.SplitIndex, child.ID)
			continue
		}
		r.shards[child.ID], child.Senders = child, senders
		r.Splits++
	}
}

// oneShotClientID returns the one-shot client ID that nodes use when they execute commands for op outside op's own frame.
func oneShotClientID(op *history.Op) [16]byte {
	return serve.OperationClientID(op.Trace.Client, op.Trace.Shard, op.Trace.Seq, op.Trace.Op)
}

// frameOf returns the commands of an operation's frame, or nil if the frame was not executed.
func (r *replay) frameOf(op *history.Op) []models.Execution {
	if s := r.shards[op.Trace.Shard]; s != nil {
		return s.Executions(models.FrameID{Client: op.Trace.Client, Seq: op.Trace.Seq})
	}
	return nil
}

// unmodeled reports whether a command is of a type without a model, in which case its hash slots and result are unknown.
func unmodeled(x models.Execution) bool { return x.Result.Code == fsm.Skipped && x.Call.Type != 0 }

// forwarded returns the executions, in other shards, of a command that was rejected as moved. There are none if the
// forwarding node failed or broke the operation up into other commands. Moved commands with the same frame and slots are
// forwarded together in one frame, whose ID is derived from the first of them.
func (r *replay) forwarded(op *history.Op, frame []models.Execution) (found []models.Execution) {
	own := frame[op.Trace.Op]
	if own.Result.Code != fsm.Moved {
		return nil
	}

	// Collect the IDs that the forwarded frame may have, and the command's position in it. The slots of an unmodeled command
	// are unknown, so any earlier one may have been the first in that frame.
	var candidateIDs []models.FrameID
	rank := -1
	for i, x := range frame[:op.Trace.Op+1] {
		sameGroup := x.Result.Code == fsm.Moved && x.Slots == own.Slots
		if rank < 0 && (sameGroup || unmodeled(x)) {
			candidateIDs = append(candidateIDs, models.FrameID{Client: serve.ForwardClientID(op.Trace.Client, op.Trace.Shard, op.Trace.Seq, i), Seq: 1})
		}
		if sameGroup {
			rank++
		}
	}

	for _, s := range r.shards {
		for _, id := range candidateIDs {
			part := slices.DeleteFunc(slices.Clone(s.Executions(id)), unmodeled)
			if rank < len(part) && sameSlots(part[rank], own) && part[rank].Executed() {
				found = append(found, part[rank])
			}
		}
	}
	return found
}

// sameSlots reports whether two commands touch the same slots. A shard that has never split does not record slots, so
// identical calls also match.
func sameSlots(a, b models.Execution) bool { return a.Slots == b.Slots || sameCall(a.Call, b.Call) }

func sameCall(a, b fsm.Call) bool {
	return a.Type == b.Type && a.Op == b.Op && bytes.Equal(a.Body, b.Body)
}

// checkOnce checks that an operation's command was not executed in two different shards. Data types whose model is a
// models.Stepper are exempt, because their operations may send the same command more than once.
func (r *replay) checkOnce(op *history.Op, own models.Execution, steps []models.Execution) {
	if _, stepped := r.emptyShard.ModelFor(op).(models.Stepper); stepped || len(steps) == 0 {
		return
	}

	all := append([]models.Execution{own}, steps...)
	for i, a := range all {
		for _, b := range all[:i] {
			if a.Shard != b.Shard && a.Result.Code == fsm.OK && b.Result.Code == fsm.OK && sameCall(a.Call, b.Call) {
				r.add(KindInvariant, op, "executed in shard %d at entry %d, and again in shard %d at entry %d", b.Shard, b.Index, a.Shard, a.Index)
			}
		}
	}
}

// addSplits adds each child's first completed operation to the parent's positions, at the split entry. Any operation
// called after that response must be ordered after the split.
func (r *replay) addSplits(byShard map[uint32][]position) {
	for _, id := range slices.Backward(sortedKeys(r.shards)) {
		s := r.shards[id]
		if s.Parent == nil {
			continue
		}

		var first *history.Op
		for _, p := range byShard[id] {
			if p.op.Outcome == history.Definite && (first == nil || p.op.Return < first.Return) {
				first = p.op
			}
		}

		if first != nil {
			resp := &history.Op{Process: first.Process, Return: first.Return, Outcome: history.Definite} // Call is 0, so no operation has to precede it
			byShard[s.Parent.ID] = append(byShard[s.Parent.ID], position{resp, s.Parent.ID, s.SplitIndex, 0})
		}
	}
}
