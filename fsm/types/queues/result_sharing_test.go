package queues

import (
	"bytes"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestChildrenShareLargeResult(t *testing.T) {
	const children = 40
	q := newTestQueue(t)
	result := bytes.Repeat([]byte("x"), 200_000)
	copies := func() (n int) {
		for _, row := range q.Store().Keys {
			n += bytes.Count(row, result)
		}
		return n
	}
	parent := q.add(&state.NewTask{})
	child := &state.NewTask{Dependencies: &state.Dependencies{Parents: []*state.Parent{{Id: parent}}}}
	q.addMany(children, child)
	mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: q.lease(parent), Result: result})
	last := q.add(child)
	q.applyToTask(OpDeleteTask, parent)
	q.equal("copies in the outbox", copies(), 1)

	for range 2 { // the fan-out needs two batches of notifications
		d := mustApply[state.Delivery](q, outbox.OpRead, &state.Cursor{Source: uint32(routing.Slot("q")), Target: uint32(routing.Slot("q"))})
		// Simulate an earlier leader that has already delivered the message that carries the result.
		mustApply[state.Cursor](q, outbox.OpDeliver, &state.Delivery{After: d.After, Messages: d.Messages[:1]})
		mustApply[state.Channel](q, outbox.OpAcknowledge, mustApply[state.Cursor](q, outbox.OpDeliver, d))
	}
	q.equal("ready children", q.info().Queue.Depth[state.State_READY], children+1)
	q.equal("copies for the children", copies(), 1)

	mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_DELETE, Limit: children})
	q.equal("bytes that the last child gets", len(q.get(last).Parents[0].Output.GetResult()), len(result))
	q.applyToTask(OpDeleteTask, last)
	q.equal("copies without children", copies(), 0)
}

func TestDeliveryStopsEarlyAfterCopyingManyLargeResults(t *testing.T) {
	q := newTestQueue(t)
	d := &state.Delivery{After: &state.Cursor{Target: uint32(routing.Slot("q"))}}
	for range 8 {
		d.Messages = append(d.Messages, &state.Message{Kind: &state.Message_Enqueue{Enqueue: q.childOfLargeResult()}})
	}
	q.equal("received messages", mustApply[state.Cursor](q, outbox.OpDeliver, d).Received, 6)
}
