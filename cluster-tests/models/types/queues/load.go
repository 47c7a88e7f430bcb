package queues

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const (
	// backoff, in seconds, and jitter are the same for all tasks.
	backoff, jitter = 0.25, 0.5
	// drainTime is how long the queues may have unfinished tasks at the end while no worker gets one.
	drainTime = 30 * time.Second
)

// load is the workload of producers and workers. It sends frames with the API's messages, which the judge reads.
type load struct {
	oldRules bool
	batch    int
	queues   []string
	serial   atomic.Int64
	recent   [16]atomic.Pointer[pb.TaskRequest] // acknowledged tasks, to cancel or to depend on
	slow     chan *pb.Task                      // leased tasks that a later step goes on with
	final    []*pb.Task                         // all tasks at the end
	read     bool                               // final is set
}

func transport(by *models.Process) *conn.Conn { return by.Client.Conn().(*conn.Conn) }

// Prepare implements models.Preparer. It chooses three queues, in different shards as far as possible.
func (l *load) Prepare(_ context.Context, by *models.Process) error {
	l.oldRules = by.OldRules
	l.slow = make(chan *pb.Task, 4*l.batch)

	shards := transport(by).Shards()
	for i := 0; len(l.queues) < 3; i++ {
		if queue := fmt.Sprint("q", i); transport(by).ShardOf(queue) == shards[len(l.queues)%len(shards)] {
			l.queues = append(l.queues, queue)
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return []models.Caller{{Step: l.step}, {Step: l.step}, {Step: l.step}}
}

// send executes an operation in the shard of its queue and records it. If no response arrives, it returns an empty one.
func send[R any, P models.Message[R], Q interface {
	proto.Message
	GetQueue() string
}](by *models.Process, op uint8, q Q) (P, error) {
	c := transport(by)
	r := P(new(R))
	return r, models.Send(by, name, op, q, func(ctx context.Context, q Q) (P, error) {
		return r, c.ExecuteInto(ctx, c.ShardOf(q.GetQueue()), conn.Op{Type: pb.TypeID, Number: uint32(op)}, q, r)
	})
}

func pick[T any](rng *rand.Rand, of ...T) T { return of[rng.IntN(len(of))] }

// unique returns bytes that sort after all that it returned before.
func (l *load) unique() []byte { return fmt.Appendf(nil, "%09d", l.serial.Add(1)) }

// step asks for slightly more tasks than it enqueues. So queues often have a backlog, but it does not grow.
func (l *load) step(by *models.Process) error {
	rng := by.Rand
	queue := pick(rng, l.queues...)
	size := 1 + rng.IntN(l.batch)
	if rng.IntN(3) == 0 {
		return l.enqueue(by, queue, size)
	}

	r, err := send[pb.LeaseResponse](by, pb.FrameLease, &pb.LeaseRequest{
		Queue: queue, Max: new(uint32(size)), WorkerId: by.Name, LeaseSeconds: new(pick(rng, 1, 2.0)),
		Types: pick(rng, nil, nil, nil, []string{"a"}), Labels: pick(rng, nil, gpu()),
	})

	var tasks []*pb.Task
	for range rng.IntN(len(l.slow) + 1) {
		select {
		case t := <-l.slow:
			tasks = append(tasks, t)
		default:
		}
	}

	each(by, append(tasks, r.Tasks...), l.work)
	return err
}

// each works on all tasks concurrently, so that the SDK packs the calls into few frames.
func each(by *models.Process, tasks []*pb.Task, work func(*models.Process, *pb.Task) error) {
	var working sync.WaitGroup
	for i, t := range tasks {
		worker := *by
		worker.Name, worker.Rand = fmt.Sprint(by.Name, ".", i), rand.New(rand.NewPCG(by.Rand.Uint64(), 0))
		working.Go(func() { _ = work(&worker, t) }) // the history records errors
	}
	working.Wait()
}

func (l *load) newTask(rng *rand.Rand, queue string) *pb.NewTask {
	t := &pb.NewTask{
		Queue: queue, Payload: l.unique(), Type: pick(rng, "a", "b"), Priority: new(1 + rng.Uint32N(10)),
		Delay: pick(rng, 0, 0, 0, 0, 0, 0, 0.125, 1.5), MaxAttempts: new(pick[uint32](rng, 1, 3, 3)),
		Backoff: &pb.Backoff{Initial: new(backoff), Jitter: new(jitter)},
	}

	if rng.IntN(10) == 0 {
		t.Requires = gpu()
	}
	if rng.IntN(6) == 0 { // groups change over time, so that none gets long
		t.Group = fmt.Sprint(l.serial.Load()/int64(20*l.batch), "/", rng.IntN(1+l.batch/8))
	}
	return t
}

func (l *load) enqueue(by *models.Process, queue string, size int) error {
	rng := by.Rand
	q := &pb.EnqueueBatchRequest{Queue: queue}
	dependent := rng.IntN(6) == 0 // few batches have dependencies; see task.placed
	for range size {
		t := l.newTask(rng, queue)
		if dependent && rng.IntN(2) == 0 {
			t.OnFailure = pick(rng, "fail", "skip", "continue")
			for _, i := range rng.Perm(len(l.recent))[:pick(rng, 1, 2)] {
				if d := l.recent[i].Load(); d != nil {
					t.DependsOn = append(t.DependsOn, d.TaskId)
				}
			}
		} else if !dependent && rng.IntN(8) == 0 {
			t.UniqueKey, t.UniqueWindow = fmt.Sprint("k", rng.IntN(1+l.batch/4)), pick(rng, 0, 3.0)
		}
		q.Tasks = append(q.Tasks, t)
	}

	r, err := send[pb.EnqueueBatchResponse](by, pb.FrameEnqueueBatch, q)
	for _, result := range r.Results {
		if result.TaskId != "" {
			l.recent[rng.IntN(len(l.recent))].Store(&pb.TaskRequest{Queue: queue, TaskId: result.TaskId})
		}
	}

	if victim := l.recent[rng.IntN(len(l.recent))].Load(); victim != nil && rng.IntN(4) == 0 {
		_, err = send[pb.Outcome](by, pb.FrameCancel, victim)
	}
	return err
}

// work takes the next action on a leased task.
func (l *load) work(by *models.Process, t *pb.Task) (err error) {
	rng := by.Rand
	switch rng.IntN(40) {
	case 0: // the worker vanishes
	case 1, 2:
		l.later(t)
	case 3:
		_, err = send[pb.ExtendResponse](by, pb.FrameExtend, &pb.ExtendRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, LeaseSeconds: new(pick(rng, 1, 2.0))})
		l.later(t)
	case 4:
		_, err = send[pb.Outcome](by, pb.FrameCancel, &pb.TaskRequest{Queue: t.Queue, TaskId: t.TaskId})
		l.later(t)
	case 5, 6, 7:
		_, err = send[pb.Outcome](by, pb.FrameFail, &pb.FailRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Permanent: rng.IntN(5) == 0})
	case 8:
		_, err = send[pb.Outcome](by, pb.FrameRelease, &pb.ReleaseRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Delay: pick(rng, 0, 0.5)})
		l.later(t) // with a stale token
	case 9, 10:
		err = l.complete(by, t, l.newTask(rng, pick(rng, l.queues...)), l.newTask(rng, pick(rng, l.queues...)))
		l.later(t) // most likely to be completed again
	default:
		err = l.complete(by, t)
	}

	return err
}

func (l *load) later(t *pb.Task) {
	select {
	case l.slow <- t:
	default:
	}
}

func (l *load) complete(by *models.Process, t *pb.Task, followUps ...*pb.NewTask) error {
	_, err := send[pb.Outcome](by, pb.FrameComplete, &pb.CompleteRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Result: l.unique(), FollowUps: followUps})
	return err
}

// Finish implements models.Finisher. It completes the remaining tasks and reads all tasks.
func (l *load) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	waitForToken := *by
	waitForToken.Patience = nil

	for deadline, pause := time.Now().Add(drainTime), time.Second; ; time.Sleep(50 * time.Millisecond) {
		leased, unfinished, err := l.drain(ctx, &waitForToken)
		if leased > 0 {
			deadline = time.Now().Add(drainTime)
		}

		late := time.Now().After(deadline) || ctx.Err() != nil
		if (err != nil || unfinished > 0) && !late {
			continue
		}

		if err = l.readAll(ctx, by); err != nil && late {
			j.Violations = append(j.Violations, models.Violationf(Lost, "the tasks cannot be read: %v", err))
		}
		if late || (err == nil && len(l.Judge(by.History.Ops(), nil).Violations) == 0) {
			return j
		}

		time.Sleep(pause) // follow-ups may still be on their way
		pause *= 4
	}
}

// drain completes the tasks that are ready.
func (l *load) drain(ctx context.Context, by *models.Process) (leased int, unfinished uint32, err error) {
	for _, queue := range l.queues {
		r, err := send[pb.LeaseResponse](by, pb.FrameLease, &pb.LeaseRequest{Queue: queue, Max: new(uint32(1000)), LeaseSeconds: new(10.0), Labels: gpu()})
		if err != nil {
			return leased, 0, err
		}

		leased += len(r.Tasks)
		each(by, r.Tasks, func(by *models.Process, t *pb.Task) error { return l.complete(by, t) })
		q, err := pb.NewQueuesClient(transport(by)).GetQueue(ctx, &pb.QueueRequest{Queue: queue})
		if err != nil {
			return leased, 0, err
		}
		unfinished += q.Depth.GetReady() + q.Depth.GetRunning() + q.Depth.GetWaiting() + q.Depth.GetScheduled() + q.Depth.GetRetrying()
	}

	return leased, unfinished, nil
}

func (l *load) readAll(ctx context.Context, by *models.Process) error {
	var all []*pb.Task
	for _, queue := range l.queues {
		tasks, err := list(ctx, pb.NewQueuesClient(transport(by)), queue)
		if err != nil {
			return err
		}
		all = append(all, tasks...)
	}

	l.final = all
	l.read = true
	return nil
}

// Judge implements models.Judge.
func (l *load) Judge(ops []history.Op, _ models.ShardTimes) models.Judged {
	if !l.read { // the run has failed already
		return models.Judged{}
	}
	return judge(ops, l.final, l.oldRules)
}
