package queues

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestEveryOperationReportsItsHashSlots(t *testing.T) {
	typ := Type()
	tested := make(map[string]bool)
	expect := func(want fsm.SlotRange, bounded bool, req proto.Message, name string) {
		t.Helper()
		body, _ := proto.Marshal(req)
		for _, op := range typ.Ops {
			if op.Name != name {
				continue
			}
			tested[name] = true
			if got, ok := typ.TouchedSlots(fsm.Call{Type: TypeID, Op: op.Number, Body: body}); ok != bounded || got != want {
				t.Errorf("%s: got %v, %v; want %v, %v", name, got, ok, want, bounded)
			}
		}
	}

	slot := routing.Slot("q")
	own, other, id := uint32(slot), uint32(slot+1), taskID(7, slot)
	token := &state.Token{Id: id, Queue: "other"}
	for req, names := range map[proto.Message][]string{
		&state.Enqueue{Queue: "q"}:                                 {"enqueue", "enqueue_batch"},
		&state.LeaseTasks{Selector: &state.Selector{Queue: "q"}}:   {"lease"},
		&state.Selector{Queue: "q"}:                                {"available"},
		&state.Complete{Token: token}:                              {"complete", "fail", "extend", "release", "progress"},
		&state.TaskRef{Id: id, Queue: "other"}:                     {"cancel", "retry", "delete_task", "get_task"},
		&state.QueueRef{Queue: "q"}:                                {"advance", "delete_queue", "get_queue", "get_sqs_queue", "list_move_tasks"},
		&state.UpdateTask{Task: &state.TaskRef{Id: id}}:            {"update_task"},
		&state.SQSChanges{Queue: "q"}:                              {"sqs_change"},
		&state.Configure{Queue: "q"}:                               {"configure"},
		&state.Pause{Queue: "q"}:                                   {"pause"},
		&state.StartJob{Queue: "q", Ids: []uint64{id + 1}}:         {"start_job", "drop_queue"},
		&state.JobRef{Queue: "q", Id: 1}:                           {"stop_job", "get_job", "cancel_move_task"},
		&state.StartMoveTask{Queue: "q", Destination: "other"}:     {"start_move_task"},
		&state.ListTasks{Queue: "q"}:                               {"list_tasks"},
		&state.TaskIDs{Ids: []uint64{id}}:                          {"get_leased"},
		&state.ParentRef{Task: id, Queue: "other", Parent: id + 1}: {"get_parent"},
		&state.BeanstalkPut{Tube: "q"}:                             {"beanstalk_put", "beanstalk_kick", "beanstalk_pause"},
		&state.BeanstalkPeek{Tube: "q"}:                            {"beanstalk_peek"},
		&state.BeanstalkPeek{Id: id}:                               {"beanstalk_peek"},
		&state.BeanstalkChange{Id: id, Tube: "other"}: {
			"beanstalk_reserve_job", "beanstalk_delete", "beanstalk_release", "beanstalk_bury", "beanstalk_touch",
			"beanstalk_abandon", "beanstalk_kick_job",
		},
		&state.Delivery{After: &state.Cursor{Source: other, Target: own}}: {"deliver"},
		&state.Cursor{Source: own, Target: other}:                         {"read_outbox", "acknowledge"},
		&state.Workflow{Ref: &state.WorkflowRef{Slot: own}}:               {"submit_workflow"},
		&state.WorkflowRef{Slot: own}:                                     {"cancel_workflow", "get_workflow"},
		&state.Schedule{Slot: own, QueueSlot: other}:                      {"put_schedule"},
		&state.ScheduleRef{Slot: own}:                                     {"delete_schedule", "pause_schedule", "get_schedule"},
		&state.MoveSchedule{Schedule: &state.ScheduleRef{Slot: own}}:      {"resume_schedule", "fire_schedule"},
	} {
		for _, name := range names {
			expect(fsm.OneSlot(slot), true, req, name)
		}
	}

	expect(fsm.SlotRange{First: 3, Last: 9}, true, &state.TaskIDs{Ids: []uint64{taskID(1, 5), taskID(2, 9), taskID(3, 3)}}, "get_states")
	for _, name := range []string{"list_queues", "beanstalk_list", "pending_channels", "schedule_keys", "set_default_quota", "get_default_quota", "outbox_backlog", "list_workflows"} {
		expect(fsm.SlotRange{}, false, &state.Empty{}, name)
	}

	for _, op := range typ.Ops {
		if !tested[op.Name] {
			t.Errorf("%s is missing from this test", op.Name)
		}
	}
}
