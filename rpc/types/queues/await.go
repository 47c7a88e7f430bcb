package queues

import (
	"cmp"
	"context"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// topicFinished is the CallLeader topic for waiting on a task. The shard's leader responds when a task is finished or deleted. The request
// is a state.TaskIDs with one id, and the response is empty.
const topicFinished = "queues/finished"

const (
	defaultAwaitSeconds = 20.0
	// The leader polls the task at an interval of a tenth of the time waited so far, clamped to these bounds. It polls because the
	// alternative, a state machine event for each finished task, would slow down all workers even when no client is waiting.
	minPollInterval, maxPollInterval = 2 * time.Millisecond, 250 * time.Millisecond
)

func (e *Engine) awaitTask(ctx context.Context, req *pb.AwaitTaskRequest) (*pb.Task, error) {
	var c checker
	wait := time.Duration(c.Millis("wait_seconds", *cmp.Or(req.WaitSeconds, new(defaultAwaitSeconds)), 0, maxWaitSeconds)) * time.Millisecond
	if c.Err != nil {
		return nil, c.Err
	}

	ctx, done, err := e.beginPoll(ctx, wait)
	if err != nil {
		return nil, err
	}
	defer done()

	waitCtx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	waitCtx, stop := serve.CancelOnClose(waitCtx, e.draining)
	defer stop()

	for {
		t, err := e.getTask(ctx, &pb.TaskRequest{TaskId: req.TaskId, Queue: req.Queue})
		if err != nil || t.FinishedAt != nil || waitCtx.Err() != nil {
			return t, err
		}

		id, _ := pb.ParseID(t.TaskId)
		if err := e.pollUntilFinished(waitCtx, id); err != nil { // if the error persists, the next getTask reports it
			_ = sleep.For(waitCtx, shortShardWait)
		}
	}
}

func (e *Engine) getTask(ctx context.Context, req *pb.TaskRequest) (*pb.Task, error) {
	s, err := e.planGetTask(req, serve.IdentityOf(ctx))
	return calls.Run[*pb.Task](ctx, e.node, queues.TypeID, s, err)
}

// pollUntilFinished long-polls the leader of the task's shard until the task is finished or deleted.
func (e *Engine) pollUntilFinished(ctx context.Context, id pb.ID) error {
	shard, err := serve.ShardAt(e.node, id.Slot())
	if err != nil {
		return err
	}

	request, err := (&state.TaskIDs{Ids: []uint64{uint64(id)}}).MarshalVT()
	if err != nil {
		return err
	}

	_, err = e.node.CallLeader(ctx, shard, topicFinished, request, true)
	return err
}

// serveFinished handles topicFinished. It reads the local replica, because a linearizable read of an idle shard writes to the log.
func (e *Engine) serveFinished(ctx context.Context, shard uint32, request []byte) ([]byte, error) {
	ids := &state.TaskIDs{}
	if err := ids.UnmarshalVT(request); err != nil {
		return nil, err
	}

	for began := time.Now(); ; {
		r, ok := e.node.Replica(shard)
		if _, leads := e.waiterSets.Load(shard); !leads || !ok {
			return nil, fsm.ErrNotLeader
		}

		var found state.TaskStates
		if err := readLocal(r, queues.OpGetStates, ids, &found); err != nil || len(found.Entries) != 1 {
			return nil, err
		}

		if s := found.Entries[0].State; s == state.State_NONE || s >= state.State_COMPLETED {
			return nil, nil
		}
		if err := sleep.For(ctx, min(max(time.Since(began)/10, minPollInterval), maxPollInterval)); err != nil {
			return nil, err
		}
	}
}
