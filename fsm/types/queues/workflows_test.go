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

// relay is a shard whose messages the test delivers. Its queues delete completed tasks at once.
type relay struct {
	*messagetest.Shard
	t         *testing.T
	workflow  *state.Workflow
	delivered []*state.Delivery
	completed []string
}

var relayQueues = []string{"a", "b"}

func slotFor(name string) uint32 { return uint32(routing.Slot(name)) }

func relayed[R any, PR message.Of[R], Q any, PQ message.Of[Q]](r *relay, op uint8, q PQ) PR {
	r.t.Helper()
	response, err := messagetest.Do[R, PR](r.Shard, op, q)
	if err != nil {
		r.t.Fatalf("operation %d with %v: %v", op, q, err)
	}
	return response
}

func newRelay(t *testing.T) *relay { return newRelayAt(t, fsm.Level) }

// newRelayAt creates the queues at a feature level.
func newRelayAt(t *testing.T, level int) *relay {
	r := &relay{Shard: messagetest.New(t, queues.Type()), t: t, workflow: &state.Workflow{Ref: &state.WorkflowRef{Slot: slotFor("w"), Id: "w"}}}
	r.Level = level
	for _, queue := range relayQueues {
		relayed[state.Empty](r, queues.OpConfigure, &state.Configure{Queue: queue, Settings: &state.Settings{RetentionMs: new(int64)}})
	}
	return r
}

func (r *relay) add(queue, group string, policy state.Dependencies_Policy, parents ...uint32) {
	m := &state.Member{
		Name: fmt.Sprint(len(r.workflow.Members)), Queue: queue, Slot: slotFor(queue),
		Task: &state.NewTask{Group: group, Dependencies: &state.Dependencies{OnFailure: policy}},
	}

	for _, p := range parents {
		m.Parents = append(m.Parents, &state.MemberParent{Member: p})
	}

	r.workflow.Members = append(r.workflow.Members, m)
}

func (r *relay) pending() [][]byte {
	return relayed[state.KeyPage](r, outbox.OpPending, &state.KeyPage{}).Keys
}

func (r *relay) deliver(channel *state.Cursor, most int) {
	d := relayed[state.Delivery](r, outbox.OpRead, channel)
	d.Messages = d.Messages[:min(most, len(d.Messages))]
	r.delivered = append(r.delivered, d)
	r.repeat(d)
}

func (r *relay) repeat(d *state.Delivery) {
	relayed[state.Channel](r, outbox.OpAcknowledge, relayed[state.Cursor](r, outbox.OpDeliver, d))
}

// work completes a task, or kills and redrives it. It reports whether there was one.
func (r *relay) work(queue string, kill bool) bool {
	grants := relayed[state.Leased](r, queues.OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: queue}, Max: 1}).Grants
	for _, g := range grants {
		token := &state.Token{Id: g.Id, Fence: g.Fence}
		ref := &state.TaskRef{Id: g.Id}
		info := relayed[state.TaskInfo](r, queues.OpGetTask, ref)

		name := info.Task.Origin.Name
		m := r.workflow.Members[slices.IndexFunc(r.workflow.Members, func(m *state.Member) bool { return m.Name == name })]
		for i, want := range m.Parents {
			p := info.Parents[i]
			tolerated := p.State == state.State_DEAD || p.State == state.State_FAILED
			if string(p.Output.GetResult()) != fmt.Sprint(want.Member) && (!tolerated || m.Task.Dependencies.OnFailure == state.Dependencies_FAIL) {
				r.t.Fatalf("task %s runs with the parent %v, want the result %d", name, p, want.Member)
			}
		}

		if kill {
			relayed[state.Outcome](r, queues.OpFail, &state.Fail{Token: token, Permanent: true, Error: "boom"})
			relayed[state.Outcome](r, queues.OpRetry, ref)
		} else {
			relayed[state.Outcome](r, queues.OpComplete, &state.Complete{Token: token, Result: []byte(name)})
			r.completed = append(r.completed, name)
			r.Sweep()
		}
	}

	return len(grants) > 0
}

// finish does all work. It expects each task to be completed once, and their rows to be deleted in the end.
func (r *relay) finish() {
	for len(r.pending()) > 0 || slices.ContainsFunc(relayQueues, func(queue string) bool { return r.work(queue, false) }) {
		for _, key := range r.pending() {
			r.deliver(outbox.ChannelOf(string(key)), 100)
		}
	}

	w := relayed[state.Workflow](r, workflows.OpGet, r.workflow.Ref)
	if len(r.completed) != len(w.Members) || slices.ContainsFunc(w.Members, func(m *state.Member) bool { return m.State != state.State_COMPLETED }) {
		r.t.Fatalf("got the completions %v and the workflow %v, want each task completed once", r.completed, w)
	}

	r.Now = fsm.Time(w.ExpiresAt)
	r.Sweep()
	it, err := fsm.NewView(r.Store().View(), queues.TypeID).Iter(nil, nil)
	if err != nil {
		r.t.Fatal(err)
	}
	defer it.Close()

	for it.Next() {
		if !slices.Contains([]byte("cq\xE0\xE3"), it.Key()[0]) {
			r.t.Errorf("got the row %q, want only counters, queues and the positions of channels", it.Key())
		}
	}
}

func TestAWorkflowCompletesWhateverTheOrderOfItsMessages(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := newRelay(t)
			random := rand.New(rand.NewPCG(seed, 0))
			for i := range uint32(5) {
				parents := slices.DeleteFunc([]uint32{0, 1, 2, 3}[:i], func(uint32) bool { return random.IntN(2) == 0 })
				r.add(anyOf(random, relayQueues...), anyOf(random, "g", ""), anyOf(random, state.Dependencies_FAIL, state.Dependencies_CONTINUE), parents...)
			}

			relayed[state.Submitted](r, workflows.OpSubmit, r.workflow)
			for range 20 {
				if keys := r.pending(); len(keys) > 0 {
					r.deliver(outbox.ChannelOf(string(anyOf(random, keys...))), 1+random.IntN(4))
				}

				if action := random.IntN(3); action < 2 {
					r.work(anyOf(random, relayQueues...), action == 0)
				} else {
					r.repeat(anyOf(random, r.delivered...))
				}
			}

			r.finish()
		})
	}
}

func anyOf[T any](random *rand.Rand, list ...T) T { return list[random.IntN(len(list))] }

func TestARedriveBeforeAllTasksHaveStartedDoesNotBlockAGroup(t *testing.T) {
	r := newRelay(t)
	r.add("a", "g", state.Dependencies_FAIL)
	r.add("b", "", state.Dependencies_FAIL, 0)
	r.add("a", "g", state.Dependencies_FAIL, 1)
	relayed[state.Submitted](r, workflows.OpSubmit, r.workflow)

	for _, hop := range []string{"wa", "wb", "aw", "bw", "wa"} {
		r.deliver(&state.Cursor{Source: slotFor(hop[:1]), Target: slotFor(hop[1:])}, 100)
	}

	if !r.work("a", true) {
		t.Fatal("got no task, want the first")
	}

	r.deliver(&state.Cursor{Source: slotFor("a"), Target: slotFor("b")}, 100)
	r.finish()
}

// schedule stores a schedule that is due in a second, and returns the command that fires it.
func (r *relay) schedule() *state.MoveSchedule {
	at := int64(r.Now) + 1000
	relayed[state.Schedule](r, schedules.OpPut, &state.Schedule{
		Slot: 1, Name: "s", Cron: "@every 1s", Zone: "UTC", Task: &state.NewTask{Queue: "a"}, QueueSlot: slotFor("a"), Written: []byte("w"), CatchUp: 2, Next: at,
	})
	return &state.MoveSchedule{Schedule: &state.ScheduleRef{Slot: 1, Name: "s"}, Cron: "@every 1s", Zone: "UTC", From: at, Times: []int64{at}, Next: at + 1000}
}

func TestAScheduleFiresNeitherEarlyNorTwice(t *testing.T) {
	r := newRelay(t)
	fire := r.schedule()
	for i, want := range []bool{false, true, false} {
		r.Now = fsm.Time(fire.From) + fsm.Time(i-1)
		if _, err := messagetest.Do[state.ScheduleRef](r.Shard, schedules.OpFire, fire); (err == nil) != want {
			t.Errorf("%d ms after its time: got error %v, want accepted = %t", i-1, err, want)
		}
	}
}

func TestEncodingsOfWorkflowsAndSchedulesDoNotChange(t *testing.T) {
	r := newRelayAt(t, fsm.MinLevel) // later levels add the bytes of quotas
	r.add("a", "", state.Dependencies_FAIL)
	r.add("b", "", state.Dependencies_SKIP, 0)
	r.workflow.Members[1].Parents = append(r.workflow.Members[1].Parents, &state.MemberParent{Outside: &state.Parent{Id: 7}})
	r.workflow.Members[1].Stage = 1
	relayed[state.Submitted](r, workflows.OpSubmit, r.workflow)
	fire := r.schedule()
	r.Now += 1000
	relayed[state.ScheduleRef](r, schedules.OpFire, fire)
	for keys := r.pending(); len(keys) > 0; keys = r.pending() {
		r.deliver(outbox.ChannelOf(string(keys[0])), 100)
	}
	relayed[state.Empty](r, workflows.OpCancel, r.workflow.Ref)
	fsmtest.GoldenFile(t, "workflow_rows.txt", r.Dump())

	all := &state.Delivery{After: &state.Cursor{Source: 1, Target: 2, Received: 3}, Messages: []*state.Message{{Kind: &state.Message_FanOut{
		FanOut: &state.FanOut{Task: 1, From: 2, To: 3, Last: true, Parent: &state.Parent{OutputBytes: 4, Output: &state.Output{Result: []byte("r"), Error: "e"}}},
	}}}}
	for _, d := range r.delivered {
		all.Messages = append(all.Messages, d.Messages...)
	}
	messagetest.Golden(t, "delivery", all)
	messagetest.Golden(t, "submit_workflow", r.workflow)
	messagetest.Golden(t, "move_schedule", fire)
}
