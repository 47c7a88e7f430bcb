package queues

import (
	"cmp"
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	maxBatch = 10_000
	// A batch is enqueued in chunks, so that it does not starve other commands. A task larger than chunkBytes forms a chunk of its own.
	chunkTasks = 500
	chunkBytes = 128 << 10
)

// taskFor validates and converts a task for the given queue. It clears the task's own queue field, because the command carries the
// name.
func (e *Engine) taskFor(queue string, req *pb.NewTask) (*state.NewTask, error) {
	t, err := newTask(req, serve.Now(e.node))
	if err != nil {
		return nil, err
	}
	if t.Queue != "" && t.Queue != queue {
		return nil, serve.Invalidf("the task is for queue %q, but the batch for %q", t.Queue, queue)
	}

	t.Queue = ""
	return t, e.checkTaskSizeLevel(t)
}

func (e *Engine) planEnqueue(req *pb.NewTask, w serve.RequestIdentity, by string) (serve.Step, error) {
	t, err := e.taskFor(req.Queue, req)
	if err = cmp.Or(CheckName("queue", req.Queue), allowEnqueue(w.Principal, req.Queue, req), err); err != nil {
		return serve.Step{}, err
	}

	if err := e.checkLevel(t); err != nil {
		return serve.Step{}, err
	}

	command := &state.Enqueue{Queue: req.Queue, Tasks: []*state.NewTask{t}, By: by}
	s, err := step(routing.Slot(req.Queue), queues.OpEnqueue, command)
	s.FastPath = func(d serve.StepResult) (proto.Message, error) {
		r := new(state.Enqueued)
		if err := decode(d, r); err != nil {
			return nil, hideHolder(w.Principal, req.Queue, err)
		}
		return enqueuedOf(r), nil
	}

	return e.checkParentsFirst(s, w, command, command.Tasks), err
}

func enqueuedOf(r *state.Enqueued) *pb.EnqueueResponse {
	return &pb.EnqueueResponse{TaskId: pb.ID(r.Id).String(), State: stateName(r.State), Replaced: r.Replaced}
}

// batch is the state of an EnqueueBatch call in progress.
type batch struct {
	client   *access.Principal
	queue    string
	response *pb.EnqueueBatchResponse
	// The valid tasks that have no result yet, and their entries in the response.
	tasks   []*state.NewTask
	results []*pb.EnqueueResult
}

func (e *Engine) newBatch(p *access.Principal, req *pb.EnqueueBatchRequest, maxTasks int) (*batch, error) {
	var c checker
	c.queue(req.Queue)
	if c.AtMost("the batch", len(req.Tasks), maxTasks, "tasks"); c.Err != nil {
		return nil, c.Err
	}

	if err := allowEnqueue(p, req.Queue, req.Tasks...); err != nil {
		return nil, err
	}

	b := &batch{client: p, queue: req.Queue, response: &pb.EnqueueBatchResponse{}}
	for i, given := range req.Tasks {
		r := &pb.EnqueueResult{}
		b.response.Results = append(b.response.Results, r)

		t, err := e.taskFor(req.Queue, given)
		if err := cmp.Or(check.Readable(req.Unreadable, i), err); err != nil {
			b.reject(err, r)
		} else {
			b.tasks, b.results = append(b.tasks, t), append(b.results, r)
		}
	}

	return b, e.checkLevel(b.tasks...)
}

func (b *batch) reject(err error, results ...*pb.EnqueueResult) {
	for _, r := range results {
		r.Reason, r.Error, r.DuplicateOf = serve.KindOf(err).Reason, err.Error(), serve.HolderOf(err)
		b.response.Failed++
	}
}

// record stores results as the outcomes of the first len(results) pending tasks, and removes those tasks from the pending list.
func (b *batch) record(results []*state.Enqueued) {
	n := min(len(results), len(b.tasks))
	for i, r := range results[:n] {
		if r.Id == 0 {
			err := classify(&fsm.Error{Code: fsm.Code(r.Code), Message: r.Error})
			b.reject(hideHolder(b.client, b.queue, err), b.results[i])
			continue
		}

		b.results[i].TaskId = pb.ID(r.Id).String()
		if b.tasks[i].Sqs {
			b.results[i].TaskId = pb.ID(r.Id).MessageID(r.MessageTime)
		}

		b.results[i].Replaced = r.Replaced
		b.response.Enqueued++
	}

	b.tasks = b.tasks[n:]
	b.results = b.results[n:]
}

// chunk returns the pending tasks that go into the next command.
func (b *batch) chunk() []*state.NewTask {
	size := 0
	for i, t := range b.tasks {
		if size += t.SizeVT(); i == chunkTasks || (i > 0 && size > chunkBytes) {
			return b.tasks[:i]
		}
	}
	return b.tasks
}

func (e *Engine) planBatch(req *pb.EnqueueBatchRequest, w serve.RequestIdentity) (serve.Step, error) {
	b, err := e.newBatch(w.Principal, req, chunkTasks)
	if err != nil {
		return serve.Step{}, err
	}

	command := &state.Enqueue{Queue: req.Queue, Tasks: b.tasks, By: anonymousActor}
	s, err := stepTo(routing.Slot(req.Queue), queues.OpEnqueueBatch, command, func(r *state.EnqueueResults, _ serve.StepResult) (proto.Message, error) {
		b.record(r.Results)
		return b.response, nil
	})
	return e.checkParentsFirst(s, w, command, command.Tasks), err
}

func (e *Engine) enqueueBatch(ctx context.Context, req *pb.EnqueueBatchRequest) (*pb.EnqueueBatchResponse, error) {
	b, err := e.newBatch(access.From(ctx), req, maxBatch)
	if err != nil {
		return nil, err
	}

	c := serve.CallerOf(ctx, e.node)
	if err := e.markUnknown(ctx, parentsToCheck(access.From(ctx), routing.Slot(req.Queue), b.tasks), c.IsRetry); err != nil {
		return nil, err
	}
	return e.sendBatch(ctx, c, b)
}

// sendBatch enqueues the valid tasks of a batch, one chunk after the other.
func (e *Engine) sendBatch(ctx context.Context, c serve.Caller, b *batch) (*pb.EnqueueBatchResponse, error) {
	for i := 0; len(b.tasks) > 0; i++ {
		command := &state.Enqueue{Queue: b.queue, Tasks: b.chunk(), By: actor(ctx)}
		resp := &state.EnqueueResults{}
		if err := e.call(ctx, c.ForItem(e.node, i), routing.Slot(b.queue), queues.OpEnqueueBatch, command, resp); err != nil {
			if i == 0 {
				return nil, err
			}

			// Report the error per task instead of failing the call, because the client still needs the ids from the earlier chunks. Later
			// chunks are not sent, because they must not overtake this one.
			rest := serve.Unavailable
			if c.IsRetry {
				err = fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
				rest = serve.OutcomeUnknown
			}

			b.reject(err, b.results[:len(command.Tasks)]...)
			b.reject(serve.Errorf(rest, "not sent, because the shard failed at an earlier task"), b.results[len(command.Tasks):]...)
			break
		}
		b.record(resp.Results)
	}

	return b.response, nil
}
