package queues

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// touches implements fsm.Type.Touches. Every row has a slot, so the type needs no Inherit.
func touches(_ uint8, request any) (fsm.Slots, bool) {
	if q, ok := request.(*state.TaskIDs); ok && len(q.Ids) > 0 {
		slots := fsm.OneSlot(uint16(q.Ids[0]))
		for _, id := range q.Ids[1:] {
			slots = slots.With(uint16(id))
		}
		return slots, true
	}

	slot, ok := requestSlot(request)
	return fsm.OneSlot(slot), ok
}

// requestSlot returns the only slot of a request. If it names both a task and a queue, the task decides: the queue is
// only compared with the task's row.
func requestSlot(request any) (slot uint16, ok bool) {
	switch q := request.(type) {
	case *state.TaskRef:
		return uint16(q.Id), true
	case *state.UpdateTask:
		return uint16(q.Task.GetId()), true
	case *state.ParentRef:
		return uint16(q.Task), true
	case *state.BeanstalkChange:
		return uint16(q.Id), true
	case *state.BeanstalkPeek:
		if q.Tube == "" {
			return uint16(q.Id), true
		}
		return routing.Slot(q.Tube), true
	case *state.LeaseTasks:
		return routing.Slot(q.Selector.GetQueue()), true
	case *state.Delivery:
		return uint16(q.After.GetTarget()), true
	case *state.Cursor:
		return uint16(q.Source), true
	case *state.Workflow:
		return uint16(q.Ref.GetSlot()), true
	case *state.MoveSchedule:
		return uint16(q.Schedule.GetSlot()), true
	case interface{ GetToken() *state.Token }:
		return uint16(q.GetToken().GetId()), true
	case interface{ GetQueue() string }:
		return routing.Slot(q.GetQueue()), true
	case interface{ GetTube() string }:
		return routing.Slot(q.GetTube()), true
	case interface{ GetSlot() uint32 }:
		return uint16(q.GetSlot()), true
	}

	return 0, false
}
