package queues

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// touches implements fsm.Type.CallSlots. All rows of a queue have a hash slot, so the type does not implement fsm.Type.Inherit.
func touches(_ uint8, request any) (fsm.SlotRange, bool) {
	if req, ok := request.(*state.TaskIDs); ok {
		return fsm.SlotsOf(req.Ids, func(id uint64) uint16 { return uint16(id) })
	}

	slot, ok := requestSlot(request)
	return fsm.OneSlot(slot), ok
}

// requestSlot returns the hash slot of a request that accesses a single slot. If the request has both a task id and a queue
// name, the id determines the slot, because the name is only compared with the one in the task's row.
func requestSlot(request any) (slot uint16, ok bool) {
	switch req := request.(type) {
	case *state.TaskRef:
		return uint16(req.Id), true
	case *state.UpdateTask:
		return uint16(req.Task.GetId()), true
	case *state.ParentRef:
		return uint16(req.Task), true
	case *state.BeanstalkChange:
		return uint16(req.Id), true
	case *state.BeanstalkPeek:
		if req.Tube == "" {
			return uint16(req.Id), true
		}
		return routing.Slot(req.Tube), true
	case *state.LeaseTasks:
		return routing.Slot(req.Selector.GetQueue()), true
	case *state.Delivery:
		return uint16(req.After.GetTarget()), true
	case *state.Cursor:
		return uint16(req.Source), true
	case *state.Workflow:
		return uint16(req.Ref.GetSlot()), true
	case *state.MoveSchedule:
		return uint16(req.Schedule.GetSlot()), true
	case interface{ GetToken() *state.Token }:
		return uint16(req.GetToken().GetId()), true
	case interface{ GetQueue() string }:
		return routing.Slot(req.GetQueue()), true
	case interface{ GetTube() string }:
		return routing.Slot(req.GetTube()), true
	case interface{ GetSlot() uint32 }:
		return uint16(req.GetSlot()), true
	}

	return 0, false
}
