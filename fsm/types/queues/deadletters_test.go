package queues

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// sqsPair is a queue and its dead-letter queue, whose outbox messages are delivered only when a test says so.
type sqsPair struct {
	t            *testing.T
	shards       messagetest.Cluster
	source, dead string
	leases       int
}

func newSQSPair(t *testing.T, suffix string, level int) *sqsPair {
	p := &sqsPair{t: t, shards: messagetest.NewCluster(t, Type(), 1), source: "orders" + suffix, dead: "dead" + suffix}
	p.shards[0].Level = level
	p.configure(p.dead, &state.Settings{Sqs: &state.SQSSettings{}})
	p.configure(p.source, &state.Settings{Sqs: &state.SQSSettings{MaxReceives: new(uint32(1)), DeadLetterQueue: &p.dead}})
	return p
}

func (p *sqsPair) shardOf(queue string) testQueue {
	return testQueue{p.shards.ShardAt(routing.Slot(queue)), p.t}
}

func (p *sqsPair) configure(queue string, s *state.Settings) {
	mustApply[state.Empty](p.shardOf(queue), OpConfigure, &state.Configure{Queue: queue, Settings: s})
}

func (p *sqsPair) send(body, group string) uint64 {
	n := &state.NewTask{Payload: []byte(body), Group: group, Sqs: true, ExpiresInMs: 4 * day}
	return mustApply[state.EnqueueResults](p.shardOf(p.source), OpEnqueueBatch, &state.Enqueue{Queue: p.source, Tasks: []*state.NewTask{n}}).Results[0].Id
}

// receive leases up to ten messages for a second, and returns their bodies and receipt handles.
func (p *sqsPair) receive(queue string) (bodies []string, handles []*state.Token) {
	p.leases++
	shard := p.shardOf(queue)
	req := &state.LeaseTasks{Selector: &state.Selector{Queue: queue}, Max: 10, LeaseMs: 1000, Sqs: true, Secret: []byte(strconv.Itoa(p.leases))}
	for _, g := range mustApply[state.Leased](shard, OpLease, req).Grants {
		bodies = append(bodies, string(shard.get(g.Id).Body.Payload))
		handles = append(handles, &state.Token{Id: g.Id, Fence: g.Fence, Secret: req.Secret})
	}
	return bodies, handles
}

func (p *sqsPair) wantReceived(queue string, want ...string) {
	p.t.Helper()
	got, _ := p.receive(queue)
	p.shardOf(queue).equal("messages of "+queue, got, want)
}

// deliver delivers the oldest outbox messages from one queue to another. Without an acknowledgment, the next call repeats them.
func (p *sqsPair) deliver(from, to string, acknowledge bool) {
	channel := &state.Cursor{Source: uint32(routing.Slot(from)), Target: uint32(routing.Slot(to))}
	delivery := mustApply[state.Delivery](p.shardOf(from), outbox.OpRead, channel)
	if len(delivery.Messages) == 0 {
		return
	}

	received := mustApply[state.Cursor](p.shardOf(to), outbox.OpDeliver, delivery)
	if acknowledge {
		mustApply[state.Channel](p.shardOf(from), outbox.OpAcknowledge, received)
	}
}

// deliverAll completes the moves in both directions.
func (p *sqsPair) deliverAll() {
	for range 2 {
		p.deliver(p.source, p.dead, true)
		p.deliver(p.dead, p.source, true)
	}
}

// stored returns the bodies that a queue stores.
func (p *sqsPair) stored(queue string) (bodies []string) {
	for _, info := range mustApply[state.TaskList](p.shardOf(queue), OpListTasks, &state.ListTasks{Queue: queue}).Tasks {
		if info.Task.BodyBytes > 0 {
			bodies = append(bodies, string(info.Body.Payload))
		}
	}
	return bodies
}

func TestRejectedDeadLettersKeepTheirOrderInFIFOGroup(t *testing.T) {
	p := newSQSPair(t, ".fifo", fsm.Level)
	p.send("a", "g")
	p.send("b", "g")
	p.wantReceived(p.source, "a", "b")
	p.send("c", "g")
	p.shards.Advance(1000)

	p.wantReceived(p.source)
	mustApply[state.Job](p.shardOf(p.dead), OpDropQueue, &state.StartJob{Queue: p.dead})
	p.wantReceived(p.source)
	p.deliverAll()
	p.wantReceived(p.source, "a", "b", "c")
}

func TestMoveTaskWaitsForResumeAfterRestore(t *testing.T) {
	p := newSQSPair(t, "", fsm.Level)
	p.send("a", "")
	p.wantReceived(p.source, "a")
	p.shards.Advance(1000)
	p.wantReceived(p.source)
	p.deliverAll()

	mustApply[state.MoveTask](p.shardOf(p.dead), OpStartMoveTask, &state.StartMoveTask{Queue: p.dead, Rate: 1})
	p.shards = p.shards.Restore(2)
	p.shards.Advance(2000)
	p.deliverAll()
	p.shardOf(p.dead).equal("dead letters while paused", p.stored(p.dead), "[a]")

	mustApply[state.Empty](p.shardOf(p.dead), OpPause, &state.Pause{Queue: p.dead})
	p.shards.Advance(1000)
	p.deliverAll()
	p.shardOf(p.dead).equal("both queues", [][]string{p.stored(p.source), p.stored(p.dead)}, "[[a] []]")
}

func TestMessagesOfLowerLevelFollowRaisedRetention(t *testing.T) {
	p := newSQSPair(t, "", fsm.MessagesLevel-1)
	p.send("a", "")
	p.shards[0].Level = fsm.MessagesLevel
	p.configure(p.source, &state.Settings{Sqs: &state.SQSSettings{Retention: new(uint32(5 * day / 1000))}})

	p.shards.Advance(5*day - 1000)
	p.shards[0].Sweep()
	p.shardOf(p.source).equal("messages", p.stored(p.source), "[a]")
	p.shards.Advance(1000)
	p.shardOf(p.source).equal("messages after the new period", p.stored(p.source), "[]")
}

func TestLowerLevelCopiesDeadLetterWhenLeaseExpires(t *testing.T) {
	p := newSQSPair(t, "", fsm.MessagesLevel-1)
	p.send("a", "")
	p.wantReceived(p.source, "a")
	p.shards.Advance(2000)
	p.deliverAll()
	p.shardOf(p.dead).equal("both queues", [][]string{p.stored(p.source), p.stored(p.dead)}, "[[a] [a]]")
}

// shuffle sends messages, and dead-letters them, moves them back and deletes them at random, with repeated deliveries and a
// changing quota. It calls between after every 40 steps, and returns the bodies of the messages that were not deleted.
func (p *sqsPair) shuffle(seed uint64, between func()) (remaining []string) {
	random := rand.New(rand.NewPCG(seed, 0))
	queues := []string{p.source, p.dead}

	for step := 1; step <= 120; step++ {
		i := random.IntN(2)
		queue := queues[i]

		switch random.IntN(10) {
		case 0, 1:
			group := ""
			if IsFIFO(queue) {
				group = strconv.Itoa(i)
			}
			if body := fmt.Sprintf("%03d", step); p.send(body, group) != 0 {
				remaining = append(remaining, body)
			}
		case 2, 3, 4:
			bodies, handles := p.receive(queue)
			if len(bodies) > 0 && random.IntN(5) == 0 {
				n := random.IntN(len(bodies))
				mustApply[state.SQSOutcomes](p.shardOf(queue), OpSQSChange, &state.SQSChanges{Queue: queue, Changes: []*state.SQSChanges_Change{{Token: handles[n]}}})
				remaining = slices.DeleteFunc(remaining, func(body string) bool { return body == bodies[n] })
			}
		case 5, 6:
			p.deliver(queue, queues[1-i], random.IntN(2) == 0)
		case 7:
			_, _ = messagetest.Do[state.MoveTask](p.shardOf(p.dead).Shard, OpStartMoveTask, &state.StartMoveTask{Queue: p.dead, Rate: uint32(2 * i)})
		case 8:
			p.configure(queue, &state.Settings{MaxTasks: new(uint64(3 * random.IntN(3)))})
		}

		p.shards.Advance(400)
		if step%40 == 0 {
			between()
		}
	}
	return remaining
}

func TestEachMessageIsInOneQueueThroughRejectionsSplitsAndRestores(t *testing.T) {
	for seed, suffix := range []string{"", ".fifo", "", ".fifo"} {
		p := newSQSPair(t, suffix, fsm.Level)
		want := p.shuffle(uint64(seed), func() {
			p.shards = p.shards.Split().Restore(2)
			for _, queue := range []string{p.source, p.dead} {
				mustApply[state.Empty](p.shardOf(queue), OpPause, &state.Pause{Queue: queue})
			}
		})

		p.deliverAll()
		got := slices.Concat(p.stored(p.source), p.stored(p.dead))
		slices.Sort(got)
		p.shardOf(p.source).equal(fmt.Sprint("messages for seed ", seed), got, want)
	}
}

func TestRowsOfMovedMessagesDoNotChange(t *testing.T) {
	p := newSQSPair(t, ".fifo", fsm.MessagesLevel)
	p.shuffle(1, func() {})
	fsmtest.GoldenFile(t, "rows-moves.txt", p.shards[0].Dump())
}

func TestDependencyStaysInItsQueueSoThatRetryRevivesDependents(t *testing.T) {
	p := newSQSPair(t, "", fsm.Level)
	q := p.shardOf(p.source)
	parent := p.send("a", "")
	child := q.add(&state.NewTask{Dependencies: &state.Dependencies{Parents: []*state.Parent{{Id: parent}}}})
	p.deliver("q", p.source, true)
	p.wantReceived(p.source, "a")
	p.shards.Advance(1000)

	p.wantReceived(p.source)
	p.deliverAll()
	p.deliver(p.source, "q", true)
	q.equal("the dependent task", q.get(child).Task.State, state.State_FAILED)
	p.wantReceived(p.dead)

	q.applyToTask(OpRetry, parent)
	p.deliver(p.source, "q", true)
	q.equal("the dependent task after the retry", q.get(child).Task.State, state.State_WAITING)
}

func TestTaskOfMovedMessageCannotBeCancelledOrDeleted(t *testing.T) {
	p := newSQSPair(t, "", fsm.Level)
	q := p.shardOf(p.source)
	ref := &state.TaskRef{Id: p.send("a", "")}
	p.wantReceived(p.source, "a")
	p.shards.Advance(1000)
	p.wantReceived(p.source)

	for _, want := range []string{"is moving", "has moved"} {
		wantError(q, want, OpCancel, ref)
		wantError(q, want, OpDeleteTask, ref)
		p.deliverAll()
	}

	ref.Force = true
	mustApply[state.Outcome](q, OpDeleteTask, ref)
}

func TestDeletedMessagesGiveWayBehindOtherFinishedTasks(t *testing.T) {
	p := newSQSPair(t, "", fsm.Level)
	q := p.shardOf(p.source)
	mustApply[state.EnqueueResults](q, OpEnqueueBatch, &state.Enqueue{Queue: p.source, Tasks: slices.Repeat([]*state.NewTask{{}}, 40)})
	mustApply[state.Job](q, OpStartJob, &state.StartJob{Queue: p.source, Action: state.Job_CANCEL})
	p.configure(p.source, &state.Settings{MaxBytes: new(uint64(41 * taskOverhead))})

	for range 2 {
		p.send("a", "")
		bodies, handles := p.receive(p.source)
		q.equal("messages", bodies, "[a]")
		mustApply[state.SQSOutcomes](q, OpSQSChange, &state.SQSChanges{Queue: p.source, Changes: []*state.SQSChanges_Change{{Token: handles[0]}}})
	}
}

func TestTaskWithUniqueKeyOrDeadlineStaysInItsQueue(t *testing.T) {
	for _, n := range []*state.NewTask{{Payload: []byte("a"), UniqueKey: "k"}, {Payload: []byte("a"), ExpiresInMs: day}} {
		p := newSQSPair(t, "", fsm.Level)
		q := p.shardOf(p.source)
		id := mustApply[state.Enqueued](q, OpEnqueue, &state.Enqueue{Queue: p.source, Tasks: []*state.NewTask{n}}).Id
		p.wantReceived(p.source, "a")
		p.shards.Advance(1000)

		p.wantReceived(p.source)
		p.deliverAll()
		q.equal("the task without receives left", q.get(id).Task.State, state.State_DEAD)
		p.wantReceived(p.dead)

		mustApply[state.Enqueued](q, OpEnqueue, &state.Enqueue{Queue: p.dead, Tasks: []*state.NewTask{n}})
		mustApply[state.MoveTask](q, OpStartMoveTask, &state.StartMoveTask{Queue: p.dead, Destination: p.source})
		p.shards.Advance(1000)
		p.deliverAll()
		q.equal("the failure of a move task", p.latestMoveTask().Failure, state.MoveFailure_NOT_MOVABLE)
		p.wantReceived(p.dead, "a")
	}
}

func (p *sqsPair) latestMoveTask() *state.MoveTask {
	return mustApply[state.MoveTasks](p.shardOf(p.dead), OpListMoveTasks, &state.QueueRef{Queue: p.dead}).Tasks[0]
}

func TestMoveTaskWaitsForFIFOGroupInFlight(t *testing.T) {
	p := newSQSPair(t, ".fifo", fsm.Level)
	q := p.shardOf(p.dead)
	p.send("a1", "a")
	p.send("a2", "a")
	p.send("b1", "b")
	p.wantReceived(p.source, "a1", "a2", "b1")
	p.shards.Advance(1000)
	p.wantReceived(p.source)
	p.deliverAll()

	mustApply[state.Leased](q, OpLease, &state.LeaseTasks{Selector: &state.Selector{Queue: p.dead}, Max: 1, LeaseMs: 5000, Sqs: true, Secret: []byte("s")})
	mustApply[state.MoveTask](q, OpStartMoveTask, &state.StartMoveTask{Queue: p.dead})
	p.shards.Advance(1000)
	p.deliverAll()
	q.equal("dead letters while a1 is in flight", p.stored(p.dead), "[a1 a2]")
	q.equal("the move task has ended", p.latestMoveTask().FinishedAt != 0, false)

	p.shards.Advance(5000)
	p.deliverAll()
	q.equal("the move task has ended", p.latestMoveTask().FinishedAt != 0, true)
	p.wantReceived(p.source, "b1", "a1", "a2")
}

func TestMessagesOfLowerLevelFollowShortenedRetention(t *testing.T) {
	p := newSQSPair(t, "", fsm.MessagesLevel-1)
	q := p.shardOf(p.source)
	p.configure(p.source, &state.Settings{Sqs: &state.SQSSettings{MaxReceives: new(uint32(0))}})
	p.send("in flight", "")
	p.wantReceived(p.source, "in flight")

	// Tasks with earlier deadlines fill the first step of the conversion.
	others := slices.Repeat([]*state.NewTask{{ExpiresInMs: day}}, maxSteps)
	mustApply[state.EnqueueResults](q, OpEnqueueBatch, &state.Enqueue{Queue: p.source, Tasks: others})
	visible := p.send("visible", "")

	p.shards[0].Level = fsm.MessagesLevel
	p.configure(p.source, &state.Settings{Sqs: &state.SQSSettings{Retention: new(uint32(60))}})
	p.shards.Advance(60_000)
	q.equal("the visible message", q.get(visible).Task.State, state.State_EXPIRED)

	expired := mustApply[state.TaskList](q, OpListTasks, &state.ListTasks{Queue: p.source, Filter: &state.Filter{State: state.State_EXPIRED}})
	q.equal("expired tasks", len(expired.Tasks), 2)
}
