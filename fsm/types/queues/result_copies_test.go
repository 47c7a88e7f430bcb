package queues

import (
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// childOfLargeResult completes a task with a result of the maximum size, and returns a new task that depends on it.
func (q testQueue) childOfLargeResult() *state.NewTask {
	id := q.add(&state.NewTask{})
	mustApply[state.Outcome](q, OpComplete, &state.Complete{Token: q.lease(id), Result: make([]byte, 200_000)})
	return &state.NewTask{Queue: "q", Dependencies: &state.Dependencies{Parents: []*state.Parent{{Id: id}}}}
}

// checkStoreSizeBounded fails if the rows total more than 2 MiB, which is about ten copies of a maximum-size result.
func checkStoreSizeBounded(t *testing.T, store *fsmtest.MemoryStore) {
	t.Helper()
	size := 0
	for _, value := range store.Keys {
		size += len(value)
	}

	if size > 2<<20 {
		t.Fatalf("got %d bytes of rows after one entry, want at most 2 MiB", size)
	}
}

func TestDeliveryBoundsCopiesOfLargeResult(t *testing.T) {
	const children = 20
	q := newTestQueue(t)
	q.addMany(children, q.childOfLargeResult())

	channel := &state.Cursor{Source: uint32(routing.Slot("q")), Target: uint32(routing.Slot("q"))}
	for i := range 2 * children {
		received := mustApply[state.Cursor](q, outbox.OpDeliver, mustApply[state.Delivery](q, outbox.OpRead, channel))
		mustApply[state.Channel](q, outbox.OpAcknowledge, received)
		if i == 1 { // the first delivery only notifies the first child, so check after the second
			checkStoreSizeBounded(t, q.Store())
		}
	}

	q.equal("ready children", q.info().Queue.Depth[state.State_READY], children)
}

func TestFollowUpDeliveryBoundsCopiesOfLargeResult(t *testing.T) {
	q := newTestQueue(t)
	m := &state.Message{Kind: &state.Message_Enqueue{Enqueue: q.childOfLargeResult()}}
	mustApply[state.Cursor](q, outbox.OpDeliver, &state.Delivery{
		After: &state.Cursor{Target: uint32(routing.Slot("q"))}, Messages: slices.Repeat([]*state.Message{m}, 128),
	})
	checkStoreSizeBounded(t, q.Store())
}

func TestEnqueueFrameBoundsCopiesOfLargeResult(t *testing.T) {
	q := newTestQueue(t)
	body, err := enqueueOf(q.childOfLargeResult()).MarshalVT()
	q.equal("error", err, nil)

	registry, err := fsm.New(Type())
	q.equal("error", err, nil)
	store := q.Store()
	m, err := fsm.Open(registry, store)
	q.equal("error", err, nil)

	calls := slices.Repeat([]fsm.Call{{Type: TypeID, Op: OpEnqueue, Body: body}}, fsm.MaxOps)
	e := fsm.Entry{Time: q.Now, Level: fsm.Level, Frames: []fsm.Frame{{Calls: calls}}}
	out, err := m.Apply([]fsm.LogEntry{{Index: m.Applied().Index + 1, Term: 1, Data: e.Append(nil)}})
	q.equal("error", err, nil)
	q.equal("error of the last enqueue", out[0].Frames[0].Results[fsm.MaxOps-1].Err(), nil)
	q.equal("error", m.Flush(), nil)
	checkStoreSizeBounded(t, store)
}
