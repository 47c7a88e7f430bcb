package queues

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/waiters"
)

// topicReady is the CallLeader topic that asks a shard's leader which queues have tasks to lease. The request is a state.Poll, and the
// response is a pb.WaitResponse.
const topicReady = "queues/ready"

// wakeWaiters is the leader job that wakes long-polling workers when tasks become available in a shard. If it misses events, it
// replaces the waiters.Set, which makes all waiters poll again.
func (e *Engine) wakeWaiters(ctx context.Context, shard uint32, r serve.Replica) {
	for ctx.Err() == nil {
		waiterSet := waiters.New(func(ctx context.Context, queue, filter string) (int, time.Duration) {
			ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
			defer cancel()

			n, retryAfter, err := e.countAvailable(ctx, r, queue, filter, true)
			if err != nil {
				return 0, shortShardWait
			}
			return n, retryAfter
		})

		watchCtx, cancelWatch := context.WithCancel(ctx)
		stop := leaderjob.WatchEvents(r, queues.TypeID, cancelWatch, func(queue []byte) { waiterSet.Notify(string(queue)) })
		stopWaking := serve.ClockOf(e.node).OnWake(waiterSet.NotifyAll)

		e.waiterSets.Store(shard, waiterSet)
		leaderjob.Idle(ctx)
		<-watchCtx.Done()

		e.waiterSets.CompareAndDelete(shard, waiterSet)
		stop()
		stopWaking()
		waiterSet.Close() // the waiters poll again
	}
}

// countAvailable implements waiters.PollFunc: it returns how many tasks a worker could lease from a queue, or how long to wait before
// checking again. It reads the local replica, because a linearizable read of an idle shard writes to the log. If waitForToken is
// set, it waits for a rate limit token that is due soon.
func (e *Engine) countAvailable(ctx context.Context, r serve.Replica, queue, filter string, waitForToken bool) (tasks int, retryAfter time.Duration, err error) {
	selector := &state.Selector{Queue: queue}
	if err := selector.UnmarshalVT([]byte(filter)); err != nil {
		return 0, 0, err
	}

	for i := 0; ; i++ {
		var a state.Available
		if err := readLocal(r, queues.OpAvailable, selector, &a); err != nil {
			return 0, 0, err
		}

		left := a.NextDueAt - int64(r.Now())
		switch {
		case a.Count > 0 && a.RatePolicy != "":
			n, retryAfter, err := e.peekTokens(ctx, queue, a.RatePolicy)
			if errors.Is(err, errPolicy) { // report the queue as ready, so that Lease returns the error to the worker
				return 1, 0, nil
			}
			if waitForToken && retryAfter > 0 && retryAfter <= peekLag {
				return 1, 0, sleep.For(ctx, retryAfter)
			}
			return int(min(n, a.Count)), retryAfter, err
		case a.Count > 0 || a.NextDueAt == 0:
			return int(a.Count), 0, nil
		case left > 0 || i == maxAdvances:
			return 0, time.Duration(min(max(left, 1), maxWaitSeconds*1000)) * time.Millisecond, nil
		}

		if err := e.fireDueTimers(ctx, queue); err != nil {
			return 0, 0, err
		}
	}
}

// serveReady handles topicReady.
func (e *Engine) serveReady(ctx context.Context, shard uint32, request []byte) ([]byte, error) {
	req := &state.Poll{}
	if err := req.UnmarshalVT(request); err != nil {
		return nil, err
	}

	filter, err := req.Filter.MarshalVT()
	if err != nil {
		return nil, err
	}

	find := e.readyNow
	if req.Block {
		find = e.waitUntilReady
	}

	ready, err := find(ctx, shard, req, string(filter))
	if serve.CodeOf(err) == fsm.Moved {
		ready, err = e.forwardPoll(ctx, shard, req)
	}
	if err != nil {
		return nil, err
	}
	return (&pb.WaitResponse{Queues: ready}).MarshalVT()
}

// forwardPoll redistributes a poll among the current shards of its queues, after a split that the sender did not know about.
func (e *Engine) forwardPoll(ctx context.Context, shard uint32, req *state.Poll) ([]string, error) {
	if known, _ := serve.SlotsOf(e.node, shard); hasQueues(known, req) && e.node.CatchUp(ctx, shard) != nil {
		return nil, fsm.ErrNotLeader
	}

	ready, err := e.askLeaders(ctx, req, maxWaitSeconds*time.Second)
	if req.Block && ctx.Err() != nil { // the normal end of a long poll
		err = nil
	}
	return ready, err
}

// hasQueues reports whether all queues of a poll are in a range of slots.
func hasQueues(slots fsm.SlotRange, req *state.Poll) bool {
	return !slices.ContainsFunc(req.Queues, func(name string) bool { return !slots.Has(routing.Slot(name)) })
}

// readyNow returns the queues in req that have a matching task, without waiting.
func (e *Engine) readyNow(ctx context.Context, shard uint32, req *state.Poll, filter string) (ready []string, failure error) {
	r, ok := e.node.Replica(shard)
	if !ok {
		return nil, fsm.ErrNotLeader
	}

	if req.Linearizable { // an empty query is a read barrier: afterward, the replica has applied all acknowledged writes
		if _, _, err := r.Query(ctx, nil); err != nil {
			return nil, fsm.ErrNotLeader
		}
	}

	for _, queue := range req.Queues {
		queueCtx, cancel := context.WithTimeout(ctx, shortShardWait/2)
		n, _, err := e.countAvailable(queueCtx, r, queue, filter, false)
		// A timeout can mean that the shard with the queue's rate limit tokens is down. Report the queue as ready, so that Lease returns
		// the error, and continue with the other queues.
		if n > 0 || (err != nil && queueCtx.Err() != nil) {
			ready = append(ready, queue)
		}

		cancel()
		if serve.CodeOf(err) == fsm.Moved {
			return nil, err
		}
		failure = cmp.Or(failure, err)
	}

	if len(ready) > 0 {
		return ready, nil
	}
	return nil, failure
}

// waitUntilReady blocks in the shard's waiters.Set until one of the queues in req has a matching task.
func (e *Engine) waitUntilReady(ctx context.Context, shard uint32, req *state.Poll, filter string) ([]string, error) {
	waiterSet, ok := e.waiterSets.Load(shard)
	r, here := e.node.Replica(shard)
	if !ok || !here {
		e.checkLeadership.Signal()
		return nil, fsm.ErrNotLeader
	}

	if !hasQueues(r.Applied().LastSplit.Slots(), req) { // a split after this check closes the waiters.Set
		return nil, fsm.Errorf(fsm.Moved, "shard %d has split", shard)
	}

	switch queue, err := waiterSet.(*waiters.Set).Wait(ctx, req.Queues, filter, int(req.Max)); {
	case errors.Is(err, waiters.ErrFull):
		return nil, fmt.Errorf("%w: %w", fsm.ErrOverloaded, err)
	case err != nil:
		return nil, fsm.ErrNotLeader
	case queue == "":
		return nil, nil
	default:
		return []string{queue}, nil
	}
}
