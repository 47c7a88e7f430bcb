package queues_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/zeebo/xxh3"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/queues"
	"github.com/holdfastdb/holdfast/fsm/queues/outbox"
	"github.com/holdfastdb/holdfast/fsm/queues/workflows"
	state "github.com/holdfastdb/holdfast/rpc/pb/queuestate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// relay is a shard whose messages the test delivers. Its queues delete completed tasks at once.
type relay struct {
	*messagetest.Shard
	t         rapid.TB
	store     kv.Reader
	workflow  *state.Workflow
	delivered []*state.Delivery
	completed []string
}

var relayQueues = []string{"a", "b"}

func slotFor(name string) uint32 { return uint32(xxh3.HashString(name) >> 48) }

func relayed[R any, PR message.Of[R], Q any, PQ message.Of[Q]](r *relay, op uint8, q PQ) PR {
	r.t.Helper()
	answer, err := messagetest.Do[R, PR](r.Shard, op, q)
	if err != nil {
		r.t.Fatalf("operation %d with %v: %v", op, q, err)
	}
	return answer
}

func newRelay(t *testing.T, failures rapid.TB) *relay {
	r, typ := &relay{t: failures, workflow: &state.Workflow{Ref: &state.WorkflowRef{Slot: slotFor("w"), Id: "w"}}}, queues.Type()
	typ.Check = func(store kv.Reader, _ fsm.Time) error { r.store = store; return nil }
	r.Shard = messagetest.New(t, typ)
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
		token, ref := &state.Token{Id: g.Id, Fence: g.Fence}, &state.TaskRef{Id: g.Id}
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
	it, err := fsm.NewView(r.store, queues.TypeID).Iter(nil, nil)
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
	rapid.Check(t, func(rt *rapid.T) {
		r, queue := newRelay(t, rt), rapid.SampledFrom(relayQueues)
		for i := range rapid.Uint32Range(2, 5).Draw(rt, "tasks") {
			var parents []uint32
			for p := range i {
				if rapid.Bool().Draw(rt, "depends") {
					parents = append(parents, p)
				}
			}
			policy := rapid.SampledFrom([]state.Dependencies_Policy{state.Dependencies_FAIL, state.Dependencies_CONTINUE})
			r.add(queue.Draw(rt, "queue"), rapid.SampledFrom([]string{"g", ""}).Draw(rt, "group"), policy.Draw(rt, "policy"), parents...)
		}
		relayed[state.Submitted](r, workflows.OpSubmit, r.workflow)
		for range 20 {
			if keys := r.pending(); len(keys) > 0 {
				r.deliver(outbox.ChannelOf(string(rapid.SampledFrom(keys).Draw(rt, "channel"))), rapid.IntRange(1, 4).Draw(rt, "messages"))
			}
			if action := rapid.IntRange(0, 2).Draw(rt, "action"); action < 2 {
				r.work(queue.Draw(rt, "worker"), action == 0)
			} else {
				r.repeat(rapid.SampledFrom(r.delivered).Draw(rt, "repeated"))
			}
		}
		r.finish()
	})
}

func TestARedriveBeforeAllTasksHaveStartedDoesNotBlockAGroup(t *testing.T) {
	r := newRelay(t, t)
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
