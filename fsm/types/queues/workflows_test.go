package queues_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// workflowShard is a shard whose outbox messages are delivered manually, so that tests control their order. Its queues have zero
// retention: a sweep deletes every completed task.
type workflowShard struct {
	*messagetest.Shard
	t         *testing.T
	workflow  *state.Workflow
	delivered []*state.Delivery
	completed []string
}

var workflowQueues = []string{"a", "b"}

func slotFor(name string) uint32 { return uint32(routing.Slot(name)) }

// mustExec executes an operation and fails the test on error.
func mustExec[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](shard *workflowShard, op uint8, req PQ) PR {
	shard.t.Helper()
	response, err := messagetest.Do[R, PR](shard.Shard, op, req)
	if err != nil {
		shard.t.Fatalf("operation %d with %v: %v", op, req, err)
	}
	return response
}

func newWorkflowShard(t *testing.T) *workflowShard { return newWorkflowShardAt(t, fsm.Level) }

// newWorkflowShardAt returns a shard at the given feature level in which workflowQueues exist.
func newWorkflowShardAt(t *testing.T, level int) *workflowShard {
	shard := &workflowShard{Shard: messagetest.New(t, queues.Type()), t: t, workflow: &state.Workflow{Ref: &state.WorkflowRef{Slot: slotFor("w"), Id: "w"}}}
	shard.Level = level
	for _, queue := range workflowQueues {
		mustExec[state.Empty](shard, queues.OpConfigure, &state.Configure{Queue: queue, Settings: &state.Settings{RetentionMs: new(int64)}})
	}
	return shard
}

// addMember appends a task to the workflow. parents are indexes of earlier members.
func (shard *workflowShard) addMember(queue, group string, policy state.Dependencies_Policy, parents ...uint32) {
	m := &state.Member{
		Name: fmt.Sprint(len(shard.workflow.Members)), Queue: queue, Slot: slotFor(queue),
		Task: &state.NewTask{Group: group, Dependencies: &state.Dependencies{OnFailure: policy}},
	}

	for _, p := range parents {
		m.Parents = append(m.Parents, &state.MemberParent{Member: p})
	}

	shard.workflow.Members = append(shard.workflow.Members, m)
}

// pendingChannels returns the keys of the outbox channels that have unacknowledged messages.
func (shard *workflowShard) pendingChannels() [][]byte {
	return mustExec[state.KeyPage](shard, outbox.OpPending, &state.KeyPage{}).Keys
}

// deliver delivers up to limit messages from an outbox channel and records the delivery so that tests can replay it.
func (shard *workflowShard) deliver(channel *state.Cursor, limit int) {
	d := mustExec[state.Delivery](shard, outbox.OpRead, channel)
	d.Messages = d.Messages[:min(limit, len(d.Messages))]
	shard.delivered = append(shard.delivered, d)
	shard.applyDelivery(d)
}

// applyDelivery applies d at its target and acknowledges it at its source. Calling it again simulates a duplicate delivery.
func (shard *workflowShard) applyDelivery(d *state.Delivery) {
	mustExec[state.Channel](shard, outbox.OpAcknowledge, mustExec[state.Cursor](shard, outbox.OpDeliver, d))
}

// runTask leases one task, checks its parents' results and completes it. With failAndRedrive, it dead-letters and retries the task
// instead. It reports whether a task was ready.
func (shard *workflowShard) runTask(queue string, failAndRedrive bool) bool {
	grants := mustExec[state.Leased](shard, queues.OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: queue}, Max: 1}).Grants
	for _, g := range grants {
		token := &state.Token{Id: g.Id, Fence: g.Fence}
		ref := &state.TaskRef{Id: g.Id}
		info := mustExec[state.TaskInfo](shard, queues.OpGetTask, ref)

		name := info.Task.Origin.Name
		m := shard.workflow.Members[slices.IndexFunc(shard.workflow.Members, func(m *state.Member) bool { return m.Name == name })]
		for i, want := range m.Parents {
			p := info.Parents[i]
			tolerated := p.State == state.State_DEAD || p.State == state.State_FAILED
			if string(p.Output.GetResult()) != fmt.Sprint(want.Member) && (!tolerated || m.Task.Dependencies.OnFailure == state.Dependencies_FAIL) {
				shard.t.Fatalf("task %s runs with the parent %v, want the result %d", name, p, want.Member)
			}
		}

		if failAndRedrive {
			mustExec[state.Outcome](shard, queues.OpFail, &state.Fail{Token: token, Permanent: true, Error: "boom"})
			mustExec[state.Outcome](shard, queues.OpRetry, ref)
		} else {
			mustExec[state.Outcome](shard, queues.OpComplete, &state.Complete{Token: token, Result: []byte(name)})
			shard.completed = append(shard.completed, name)
			shard.Sweep()
		}
	}

	return len(grants) > 0
}

// drain delivers messages and runs tasks until none remain. It checks that every task completed exactly once and that no task rows
// remain after the workflow expires.
func (shard *workflowShard) drain() {
	for len(shard.pendingChannels()) > 0 || slices.ContainsFunc(workflowQueues, func(queue string) bool { return shard.runTask(queue, false) }) {
		for _, key := range shard.pendingChannels() {
			shard.deliver(outbox.ChannelOf(string(key)), 100)
		}
	}

	w := mustExec[state.Workflow](shard, workflows.OpGet, shard.workflow.Ref)
	if len(shard.completed) != len(w.Members) || slices.ContainsFunc(w.Members, func(m *state.Member) bool { return m.State != state.State_COMPLETED }) {
		shard.t.Fatalf("got the completions %v and the workflow %v, want each task completed once", shard.completed, w)
	}

	shard.Now = fsm.Time(w.ExpiresAt)
	shard.Sweep()
	it, err := fsm.NewView(shard.Store().View(), queues.TypeID).Iter(nil, nil)
	if err != nil {
		shard.t.Fatal(err)
	}
	defer it.Close()

	for it.Next() {
		if !slices.Contains([]byte("cq\xE0\xE3"), it.Key()[0]) {
			shard.t.Errorf("got the row %q, want only counters, queues and the positions of channels", it.Key())
		}
	}
}

func TestWorkflowCompletesUnderAnyMessageOrder(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			shard := newWorkflowShard(t)
			random := rand.New(rand.NewPCG(seed, 0))
			for i := range uint32(5) {
				parents := slices.DeleteFunc([]uint32{0, 1, 2, 3}[:i], func(uint32) bool { return random.IntN(2) == 0 })
				shard.addMember(pickRandom(random, workflowQueues...), pickRandom(random, "g", ""), pickRandom(random, state.Dependencies_FAIL, state.Dependencies_CONTINUE), parents...)
			}

			mustExec[state.Submitted](shard, workflows.OpSubmit, shard.workflow)
			for range 20 {
				if keys := shard.pendingChannels(); len(keys) > 0 {
					shard.deliver(outbox.ChannelOf(string(pickRandom(random, keys...))), 1+random.IntN(4))
				}

				if action := random.IntN(3); action < 2 {
					shard.runTask(pickRandom(random, workflowQueues...), action == 0)
				} else {
					shard.applyDelivery(pickRandom(random, shard.delivered...))
				}
			}

			shard.drain()
		})
	}
}

func pickRandom[T any](random *rand.Rand, list ...T) T { return list[random.IntN(len(list))] }

func TestRedriveBeforeAllTasksHaveStartedDoesNotBlockGroup(t *testing.T) {
	shard := newWorkflowShard(t)
	shard.addMember("a", "g", state.Dependencies_FAIL)
	shard.addMember("b", "", state.Dependencies_FAIL, 0)
	shard.addMember("a", "g", state.Dependencies_FAIL, 1)
	mustExec[state.Submitted](shard, workflows.OpSubmit, shard.workflow)

	for _, hop := range []string{"wa", "wb", "aw", "bw", "wa"} {
		shard.deliver(&state.Cursor{Source: slotFor(hop[:1]), Target: slotFor(hop[1:])}, 100)
	}

	if !shard.runTask("a", true) {
		t.Fatal("no task is ready in queue a, want the first workflow task")
	}

	shard.deliver(&state.Cursor{Source: slotFor("a"), Target: slotFor("b")}, 100)
	shard.drain()
}

// putSchedule stores a schedule that is due in one second and returns the command that fires it.
func (shard *workflowShard) putSchedule() *state.MoveSchedule {
	at := int64(shard.Now) + 1000
	mustExec[state.Schedule](shard, schedules.OpPut, &state.Schedule{
		Slot: 1, Name: "s", Cron: "@every 1s", Zone: "UTC", Task: &state.NewTask{Queue: "a"}, QueueSlot: slotFor("a"), Written: []byte("w"), CatchUp: 2, Next: at,
	})
	return &state.MoveSchedule{Schedule: &state.ScheduleRef{Slot: 1, Name: "s"}, Cron: "@every 1s", Zone: "UTC", From: at, Times: []int64{at}, Next: at + 1000}
}

func TestScheduleFiresNeitherEarlyNorTwice(t *testing.T) {
	shard := newWorkflowShard(t)
	fire := shard.putSchedule()
	for i, want := range []bool{false, true, false} {
		shard.Now = fsm.Time(fire.From) + fsm.Time(i-1)
		if _, err := messagetest.Do[state.ScheduleRef](shard.Shard, schedules.OpFire, fire); (err == nil) != want {
			t.Errorf("%d ms after its time: got error %v, want accepted = %t", i-1, err, want)
		}
	}
}

func TestEncodingsOfWorkflowsAndSchedulesDoNotChange(t *testing.T) {
	shard := newWorkflowShardAt(t, fsm.MinLevel) // later feature levels also store byte counts for quotas
	shard.addMember("a", "", state.Dependencies_FAIL)
	shard.addMember("b", "", state.Dependencies_SKIP, 0)
	shard.workflow.Members[1].Parents = append(shard.workflow.Members[1].Parents, &state.MemberParent{Outside: &state.Parent{Id: 7}})
	shard.workflow.Members[1].Stage = 1
	mustExec[state.Submitted](shard, workflows.OpSubmit, shard.workflow)
	fire := shard.putSchedule()
	shard.Now += 1000
	mustExec[state.ScheduleRef](shard, schedules.OpFire, fire)
	for keys := shard.pendingChannels(); len(keys) > 0; keys = shard.pendingChannels() {
		shard.deliver(outbox.ChannelOf(string(keys[0])), 100)
	}
	mustExec[state.Empty](shard, workflows.OpCancel, shard.workflow.Ref)
	fsmtest.GoldenFile(t, "workflow_rows.txt", shard.Dump())

	all := &state.Delivery{After: &state.Cursor{Source: 1, Target: 2, Received: 3}, Messages: []*state.Message{{Kind: &state.Message_FanOut{
		FanOut: &state.FanOut{Task: 1, From: 2, To: 3, Last: true, Parent: &state.Parent{OutputBytes: 4, Output: &state.Output{Result: []byte("r"), Error: "e"}}},
	}}}}
	for _, d := range shard.delivered {
		all.Messages = append(all.Messages, d.Messages...)
	}
	messagetest.Golden(t, "delivery", all)
	messagetest.Golden(t, "submit_workflow", shard.workflow)
	messagetest.Golden(t, "move_schedule", fire)
}
