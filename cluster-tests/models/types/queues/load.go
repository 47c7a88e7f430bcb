package queues

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const (
	// All tasks use the same initial retry backoff and the same jitter fraction.
	backoffSeconds, jitter = 0.25, 0.5
	// drainTimeout is how long Finish waits for unfinished tasks, measured from its last successful lease.
	drainTimeout = 30 * time.Second
)

// load is the workload of producers and workers. It bypasses the SDK's high-level API and records the
// protobuf messages, which judge inspects.
type load struct {
	level     int // the feature level at which the cluster starts
	maxBatch  int // maximum number of tasks in one enqueue or lease call
	queues    []string
	serial    atomic.Int64                       // source of unique payloads and results
	recent    [16]atomic.Pointer[pb.TaskRequest] // recently enqueued tasks, used as cancellation targets and as dependencies
	postponed chan *pb.Task                      // leased tasks that a later step continues to work on
	final     []*pb.Task                         // all tasks at the end of the run
	hasFinal  bool                               // final has been read successfully
}

func transport(proc *models.Process) *conn.Conn { return proc.Client.Conn().(*conn.Conn) }

// Prepare implements models.Preparer. It chooses three queues, in different shards as far as possible.
func (l *load) Prepare(ctx context.Context, proc *models.Process) error {
	status, err := corepb.NewClusterClient(proc.Client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
	if err != nil {
		return fmt.Errorf("read the feature level: %w", err)
	}

	l.level = fsm.Level
	for _, n := range status.Nodes {
		l.level = min(l.level, int(n.Level))
	}

	l.postponed = make(chan *pb.Task, 4*l.maxBatch)

	shards := transport(proc).Shards()
	for i := 0; len(l.queues) < 3; i++ {
		if queue := fmt.Sprint("q", i); transport(proc).ShardOf(queue) == shards[len(l.queues)%len(shards)] {
			l.queues = append(l.queues, queue)
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return []models.Caller{{Step: l.step}, {Step: l.step}, {Step: l.step}}
}

// send executes an operation in the shard of its queue and records it. On an error, the response is empty rather than nil.
func send[R any, P models.Message[R], Q interface {
	proto.Message
	GetQueue() string
}](proc *models.Process, op uint8, req Q) (P, error) {
	c := transport(proc)
	resp := P(new(R))
	return resp, models.Send(proc, typeName, op, req, func(ctx context.Context, req Q) (P, error) {
		return resp, c.ExecuteInto(ctx, c.ShardOf(req.GetQueue()), conn.Op{Type: pb.TypeID, Number: uint32(op)}, req, resp)
	})
}

func pick[T any](rng *rand.Rand, of ...T) T { return of[rng.IntN(len(of))] }

// nextPayload returns a unique payload that sorts after all earlier ones.
func (l *load) nextPayload() []byte { return fmt.Appendf(nil, "%09d", l.serial.Add(1)) }

// step either enqueues a batch of tasks, or leases a batch and works on it. On average it tries to lease more tasks than it
// enqueues, so queues often have a backlog, but the backlog does not keep growing.
func (l *load) step(proc *models.Process) error {
	rng := proc.Rand
	queue := pick(rng, l.queues...)
	size := 1 + rng.IntN(l.maxBatch)
	if rng.IntN(3) == 0 {
		return l.enqueue(proc, queue, size)
	}

	resp, err := send[pb.LeaseResponse](proc, pb.FrameLease, &pb.LeaseRequest{
		Queue: queue, Max: new(uint32(size)), WorkerId: proc.Name, LeaseSeconds: new(pick(rng, 1, 2.0)),
		Types: pick(rng, nil, nil, nil, []string{"a"}), Labels: pick(rng, nil, gpuLabels()),
	})

	var tasks []*pb.Task
	for range rng.IntN(len(l.postponed) + 1) {
		select {
		case t := <-l.postponed:
			tasks = append(tasks, t)
		default:
		}
	}

	forEachTask(proc, append(tasks, resp.Tasks...), l.work)
	return err
}

// forEachTask works on all tasks concurrently, so that the SDK packs the calls into few frames.
func forEachTask(proc *models.Process, tasks []*pb.Task, work func(*models.Process, *pb.Task) error) {
	var working sync.WaitGroup
	for i, t := range tasks {
		worker := *proc
		worker.Name, worker.Rand = fmt.Sprint(proc.Name, ".", i), rand.New(rand.NewPCG(proc.Rand.Uint64(), 0))
		working.Go(func() { _ = work(&worker, t) }) // the history records errors
	}
	working.Wait()
}

func (l *load) newTask(rng *rand.Rand, queue string) *pb.NewTask {
	t := &pb.NewTask{
		Queue: queue, Payload: l.nextPayload(), Type: pick(rng, "a", "b"), Priority: new(1 + rng.Uint32N(10)),
		Delay: pick(rng, 0, 0, 0, 0, 0, 0, 0.125, 1.5), MaxAttempts: new(pick[uint32](rng, 1, 3, 3)),
		Backoff: &pb.Backoff{Initial: new(backoffSeconds), Jitter: new(jitter)},
	}

	if rng.IntN(10) == 0 {
		t.Requires = gpuLabels()
	}
	if rng.IntN(6) == 0 { // FIFO group names rotate over time, so that no group accumulates many tasks
		t.Group = fmt.Sprint(l.serial.Load()/int64(20*l.maxBatch), "/", rng.IntN(1+l.maxBatch/8))
	}
	return t
}

func (l *load) enqueue(proc *models.Process, queue string, size int) error {
	rng := proc.Rand
	req := &pb.EnqueueBatchRequest{Queue: queue}
	dependent := rng.IntN(6) == 0 // few batches have dependencies; see task.logPositionKnown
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
			t.UniqueKey, t.UniqueWindow = fmt.Sprint("k", rng.IntN(1+l.maxBatch/4)), pick(rng, 0, 3.0)
		}
		req.Tasks = append(req.Tasks, t)
	}

	resp, err := send[pb.EnqueueBatchResponse](proc, pb.FrameEnqueueBatch, req)
	for _, result := range resp.Results {
		if result.TaskId != "" {
			l.recent[rng.IntN(len(l.recent))].Store(&pb.TaskRequest{Queue: queue, TaskId: result.TaskId})
		}
	}

	if toCancel := l.recent[rng.IntN(len(l.recent))].Load(); toCancel != nil && rng.IntN(4) == 0 {
		_, err = send[pb.Outcome](proc, pb.FrameCancel, toCancel)
	}
	return err
}

// work takes the next action on a leased task.
func (l *load) work(proc *models.Process, t *pb.Task) (err error) {
	rng := proc.Rand
	switch rng.IntN(40) {
	case 0: // the worker crashes, and the lease expires
	case 1, 2:
		l.postpone(t)
	case 3:
		_, err = send[pb.ExtendResponse](proc, pb.FrameExtend, &pb.ExtendRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, LeaseSeconds: new(pick(rng, 1, 2.0))})
		l.postpone(t)
	case 4:
		_, err = send[pb.Outcome](proc, pb.FrameCancel, &pb.TaskRequest{Queue: t.Queue, TaskId: t.TaskId})
		l.postpone(t)
	case 5, 6, 7:
		_, err = send[pb.Outcome](proc, pb.FrameFail, &pb.FailRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Permanent: rng.IntN(5) == 0})
	case 8:
		_, err = send[pb.Outcome](proc, pb.FrameRelease, &pb.ReleaseRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Delay: pick(rng, 0, 0.5)})
		l.postpone(t) // the token is now stale
	case 9, 10:
		err = l.complete(proc, t, l.newTask(rng, pick(rng, l.queues...)), l.newTask(rng, pick(rng, l.queues...)))
		l.postpone(t) // the later step will probably repeat the completion
	default:
		err = l.complete(proc, t)
	}

	return err
}

// postpone hands a leased task to a later step. If too many tasks are waiting, it abandons the task.
func (l *load) postpone(t *pb.Task) {
	select {
	case l.postponed <- t:
	default:
	}
}

func (l *load) complete(proc *models.Process, t *pb.Task, followUps ...*pb.NewTask) error {
	_, err := send[pb.Outcome](proc, pb.FrameComplete, &pb.CompleteRequest{Queue: t.Queue, TaskId: t.TaskId, LeaseToken: t.LeaseToken, Result: l.nextPayload(), FollowUps: followUps})
	return err
}

// Finish implements models.Finisher. It completes the remaining tasks and reads all tasks.
func (l *load) Finish(ctx context.Context, proc *models.Process) (res models.CheckResult) {
	noTimeout := *proc
	noTimeout.CallTimeout = nil

	for deadline, pause := time.Now().Add(drainTimeout), time.Second; ; time.Sleep(50 * time.Millisecond) {
		leased, unfinished, err := l.drain(ctx, &noTimeout)
		if leased > 0 {
			deadline = time.Now().Add(drainTimeout)
		}

		timedOut := time.Now().After(deadline) || ctx.Err() != nil
		if (err != nil || unfinished > 0) && !timedOut {
			continue
		}

		if err = l.readAll(ctx, proc); err != nil && timedOut {
			res.Violations = append(res.Violations, models.Violationf(Lost, "the tasks cannot be read: %v", err))
		}
		if timedOut || (err == nil && len(l.Judge(proc.History.Ops(), nil).Violations) == 0) {
			return res
		}

		time.Sleep(pause) // follow-up tasks may not have reached their queues yet
		pause *= 4
	}
}

// drain leases and completes the ready tasks of every queue, and counts the tasks that remain unfinished.
func (l *load) drain(ctx context.Context, proc *models.Process) (leased int, unfinished uint32, err error) {
	for _, queue := range l.queues {
		resp, err := send[pb.LeaseResponse](proc, pb.FrameLease, &pb.LeaseRequest{Queue: queue, Max: new(uint32(1000)), LeaseSeconds: new(10.0), Labels: gpuLabels()})
		if err != nil {
			return leased, 0, err
		}

		leased += len(resp.Tasks)
		forEachTask(proc, resp.Tasks, func(proc *models.Process, t *pb.Task) error { return l.complete(proc, t) })
		info, err := pb.NewQueuesClient(transport(proc)).GetQueue(ctx, &pb.QueueRequest{Queue: queue})
		if err != nil {
			return leased, 0, err
		}
		unfinished += info.Depth.GetReady() + info.Depth.GetRunning() + info.Depth.GetWaiting() + info.Depth.GetScheduled() + info.Depth.GetRetrying()
	}

	return leased, unfinished, nil
}

func (l *load) readAll(ctx context.Context, proc *models.Process) error {
	var all []*pb.Task
	for _, queue := range l.queues {
		tasks, err := listTasks(ctx, pb.NewQueuesClient(transport(proc)), queue)
		if err != nil {
			return err
		}
		all = append(all, tasks...)
	}

	l.final = all
	l.hasFinal = true
	return nil
}

// Judge implements models.Judge.
func (l *load) Judge(ops []history.Op, _ models.ShardTimes) models.CheckResult {
	if !l.hasFinal { // the run has failed already
		return models.CheckResult{}
	}
	return judge(ops, l.final, l.level)
}
