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
)

const (
	maxBatch = 10_000
	// A batch is enqueued in chunks, so that other commands get their turn. A larger task is a chunk by itself.
	chunkTasks = 500
	chunkBytes = 128 << 10
)

// taskFor is like newTask, for a command that names the queue.
func taskFor(queue string, q *pb.NewTask) (*state.NewTask, error) {
	t, err := newTask(q)
	if err != nil {
		return nil, err
	}
	if t.Queue != "" && t.Queue != queue {
		return nil, serve.Invalidf("the task is for queue %q, but the batch for %q", t.Queue, queue)
	}

	t.Queue = ""
	return t, nil
}

func (e *Engine) planEnqueue(q *pb.NewTask, w serve.Who, by string) (serve.Step, error) {
	t, err := taskFor(q.Queue, q)
	if err = cmp.Or(CheckName("queue", q.Queue), err); err != nil {
		return serve.Step{}, err
	}

	if err := e.checkLevel(t); err != nil {
		return serve.Step{}, err
	}

	command := &state.Enqueue{Queue: q.Queue, Tasks: []*state.NewTask{t}, By: by}
	s, err := stepTo(routing.Slot(q.Queue), queues.OpEnqueue, command, func(r *state.Enqueued, _ serve.Done) proto.Message { return enqueuedOf(r) })
	return e.checkParentsFirst(s, w, q, command, command.Tasks), err
}

func enqueuedOf(r *state.Enqueued) *pb.EnqueueResponse {
	return &pb.EnqueueResponse{TaskId: pb.ID(r.Id).String(), State: stateName(r.State), Replaced: r.Replaced}
}

// batch is a call of EnqueueBatch in progress.
type batch struct {
	response *pb.EnqueueBatchResponse
	// The valid tasks that have no result yet, and their places in the response.
	tasks   []*state.NewTask
	results []*pb.EnqueueResult
}

func (e *Engine) newBatch(q *pb.EnqueueBatchRequest, most int) (*batch, error) {
	var c checker
	c.queue(q.Queue)
	if c.AtMost("the batch", len(q.Tasks), most, "tasks"); c.Err != nil {
		return nil, c.Err
	}

	b := &batch{response: &pb.EnqueueBatchResponse{}}
	for _, given := range q.Tasks {
		r := &pb.EnqueueResult{}
		b.response.Results = append(b.response.Results, r)
		if t, err := taskFor(q.Queue, given); err != nil {
			b.refuse(err, r)
		} else {
			b.tasks, b.results = append(b.tasks, t), append(b.results, r)
		}
	}

	return b, e.checkLevel(b.tasks...)
}

func (b *batch) refuse(err error, results ...*pb.EnqueueResult) {
	for _, r := range results {
		r.Reason, r.Error, r.DuplicateOf = serve.KindOf(err).Reason, err.Error(), serve.HolderOf(err)
		b.response.Failed++
	}
}

// record takes the results of the next tasks.
func (b *batch) record(results []*state.Enqueued) {
	n := min(len(results), len(b.tasks))
	for i, r := range results[:n] {
		if r.Id == 0 {
			b.refuse(classify(&fsm.Error{Code: fsm.Code(r.Code), Message: r.Error}), b.results[i])
			continue
		}
		b.results[i].TaskId = pb.ID(r.Id).String()
		b.results[i].Replaced = r.Replaced
		b.response.Enqueued++
	}

	b.tasks = b.tasks[n:]
	b.results = b.results[n:]
}

func (b *batch) chunk() []*state.NewTask {
	size := 0
	for i, t := range b.tasks {
		if size += t.SizeVT(); i == chunkTasks || (i > 0 && size > chunkBytes) {
			return b.tasks[:i]
		}
	}
	return b.tasks
}

func (e *Engine) planBatch(q *pb.EnqueueBatchRequest, w serve.Who) (serve.Step, error) {
	b, err := e.newBatch(q, chunkTasks)
	if err != nil {
		return serve.Step{}, err
	}

	command := &state.Enqueue{Queue: q.Queue, Tasks: b.tasks, By: unnamed}
	s, err := stepTo(routing.Slot(q.Queue), queues.OpEnqueueBatch, command, func(r *state.EnqueueResults, _ serve.Done) proto.Message {
		b.record(r.Results)
		return b.response
	})
	return e.checkParentsFirst(s, w, q, command, command.Tasks), err
}

func (e *Engine) enqueueBatch(ctx context.Context, q *pb.EnqueueBatchRequest) (*pb.EnqueueBatchResponse, error) {
	b, err := e.newBatch(q, maxBatch)
	if err != nil {
		return nil, err
	}

	c, err := serve.CallerOf(ctx, e.node, q)
	if err != nil {
		return nil, err
	}

	if err := e.markUnknown(ctx, parentsToCheck(access.From(ctx), routing.Slot(q.Queue), b.tasks), c.Repeated); err != nil {
		return nil, err
	}
	return e.sendBatch(ctx, c, q.Queue, b)
}

// sendBatch enqueues the valid tasks of a batch, one chunk after the other.
func (e *Engine) sendBatch(ctx context.Context, c serve.Caller, queue string, b *batch) (*pb.EnqueueBatchResponse, error) {
	for i := 0; len(b.tasks) > 0; i++ {
		command := &state.Enqueue{Queue: queue, Tasks: b.chunk(), By: actor(ctx)}
		r := &state.EnqueueResults{}
		if err := e.call(ctx, c.Part(e.node, i), 1, routing.Slot(queue), queues.OpEnqueueBatch, command, r); err != nil {
			if i == 0 {
				return nil, err
			}

			// The caller needs the ids of the earlier chunks. The later ones must not overtake this one.
			rest := serve.Unavailable
			if c.Repeated {
				err = fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
				rest = serve.OutcomeUnknown
			}

			b.refuse(err, b.results[:len(command.Tasks)]...)
			b.refuse(serve.Errorf(rest, "not sent, because the shard failed at an earlier task"), b.results[len(command.Tasks):]...)
			break
		}
		b.record(r.Results)
	}

	return b.response, nil
}
