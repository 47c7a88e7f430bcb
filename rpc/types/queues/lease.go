package queues

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits of a LeaseRequest.
const (
	maxQueues      = 100
	maxWaitSeconds = 60 // seconds
	maxFilterBytes = 32 << 10
)

// leaseParams is a validated LeaseRequest.
type leaseParams struct {
	queues  []string
	filter  *state.Selector // its Queue field is unset
	worker  string
	max     uint32
	leaseMs int64
	wait    time.Duration
	strict  bool
	sqs     bool
}

func parseLeaseRequest(req *pb.LeaseRequest) (*leaseParams, error) {
	var c checker
	c.AtMost("queues", len(req.Queues), maxQueues, "names")
	if c.AtMost("types", len(req.Types), queues.MaxSubqueues, "names"); c.Err != nil {
		return nil, c.Err
	}

	params := &leaseParams{
		filter: &state.Selector{Types: slices.Compact(slices.Sorted(slices.Values(req.Types))), Labels: c.pairs("labels", req.Labels, maxLabelsBytes)},
		worker: c.name("worker_id", req.WorkerId), max: cmp.Or(c.positive("max", req.Max), 1), strict: req.StrictOrder,
		leaseMs: c.positiveMillis("lease_seconds", req.LeaseSeconds, 1, day),
		wait:    time.Duration(c.Millis("wait_seconds", req.WaitSeconds, 0, maxWaitSeconds)) * time.Millisecond,
	}

	c.Between("max", float64(params.max), 1, queues.MaxTasks)
	c.AtMost("types", params.filter.SizeVT(), maxFilterBytes, "bytes")

	for _, name := range req.Types {
		c.name("type", name)
	}

	if req.Queue != "" || len(req.Queues) == 0 {
		params.queues = []string{c.queue(req.Queue)}
	}

	for _, name := range req.Queues {
		if !slices.Contains(params.queues, c.queue(name)) {
			params.queues = append(params.queues, name)
		}
	}

	if req.Queue != "" && len(params.queues) > 1 {
		c.Failf("set either queue or queues, not both")
	}
	return params, c.Err
}

func (params *leaseParams) command(queue string) *state.LeaseTasks {
	return &state.LeaseTasks{
		Selector: &state.Selector{Queue: queue, Types: params.filter.Types, Labels: params.filter.Labels},
		Worker:   params.worker, Max: params.max, LeaseMs: params.leaseMs, Secret: NewLeaseSecret(), Sqs: params.sqs,
	}
}

// leaseCall is the state of a Lease call in progress. If leasing from a queue fails, that queue is dropped for the rest of the call.
type leaseCall struct {
	*Engine
	*leaseParams
	sources map[string]*source
	tasks   []*pb.Task
	bytes   int
	failure error
}

// Lease leases tasks from several queues, and long-polls if there are none. If ctx is done first, it releases the leased tasks.
func (e *Engine) Lease(ctx context.Context, req *pb.LeaseRequest) (*pb.LeaseResponse, error) {
	params, err := parseLeaseRequest(req)
	if err != nil {
		return nil, err
	}

	serve.MarkDeduplicated(ctx) // a poll that finds no tasks may send no command, and its retry must poll again
	return e.leaseAs(ctx, serve.CallerOf(ctx, e.node), params)
}

func (e *Engine) leaseAs(ctx context.Context, caller serve.Caller, params *leaseParams) (*pb.LeaseResponse, error) {
	l := &leaseCall{Engine: e, leaseParams: params, sources: make(map[string]*source, len(params.queues))}
	for i, queue := range params.queues {
		l.sources[queue] = &source{Engine: e, command: params.command(queue), request: caller, position: i, keepOnDisconnect: caller.Idempotent}
	}

	if caller.IsRetry {
		switch found, err := l.replay(ctx); {
		case found && params.sqs && len(l.tasks) == 0: // an SQS client may reuse an attempt id once its messages are no longer in flight
			return e.leaseAs(ctx, serve.NonIdempotentCaller(e.node), params)
		case found || err != nil:
			return &pb.LeaseResponse{Tasks: l.tasks}, err
		}
	}

	ctx, done, err := e.beginPoll(ctx, params.wait)
	if err != nil {
		return nil, err
	}
	defer done()

	if err := cmp.Or(l.run(ctx), ctx.Err()); err != nil {
		for _, s := range l.sources {
			s.abandon()
		}
		return nil, err
	}
	return &pb.LeaseResponse{Tasks: l.tasks}, nil
}

// replay fetches the tasks of an earlier attempt with the same idempotency key. It reports whether that attempt leased any.
func (l *leaseCall) replay(ctx context.Context) (found bool, err error) {
	for _, queue := range l.queues {
		s := l.sources[queue]
		if err := s.replay(ctx); err != nil {
			return false, err
		}

		tasks, err := s.tasks(ctx)
		if err != nil {
			return false, err
		}
		l.tasks, found = append(l.tasks, tasks...), found || len(s.leased.GetGrants()) > 0
	}
	return found, nil
}

func (l *leaseCall) run(ctx context.Context) (err error) {
	const pause = 5 * time.Millisecond // delay after losing a race to other workers
	deadline := time.Now().Add(l.wait)

	// A short poll of one queue leases without asking first, unless it repeats an empty poll: each command leaves a result that all later
	// attempts must read.
	ready := slices.Clone(l.queues)
	if len(ready) > 1 || l.wait > 0 || l.sources[ready[0]].number > 0 {
		ready, err = l.ready(ctx, l.leaseParams, deadline)
	}

	for err == nil && len(ready) > 0 && serve.CheckCredential(ctx) == nil {
		if l.leaseFromReady(ctx, ready); len(l.tasks) > 0 {
			return nil
		}
		if len(l.queues) == 0 || time.Until(deadline) <= pause || sleep.For(ctx, pause) != nil {
			break
		}
		ready, err = l.ready(ctx, l.leaseParams, deadline)
	}

	return cmp.Or(serve.CheckCredential(ctx), l.failure, err) // the API key may have become invalid during the wait
}

// leaseFromReady leases from one ready queue after another until the response is full.
func (l *leaseCall) leaseFromReady(ctx context.Context, ready []string) {
	if !l.strict {
		rand.Shuffle(len(ready), func(i, j int) { ready[i], ready[j] = ready[j], ready[i] })
	}

	for i, queue := range ready {
		if len(l.tasks) == int(l.max) || l.bytes >= queues.MaxBytes || ctx.Err() != nil {
			return
		}

		s := l.sources[queue]
		s.command.Max = l.max - uint32(len(l.tasks))
		s.command.MaxBytes = uint32(queues.MaxBytes - l.bytes)
		tasks, err := s.takeWithBudget(ctx, !s.keepOnDisconnect && (len(l.tasks) > 0 || i < len(ready)-1))
		if err != nil {
			l.failure = cmp.Or(l.failure, err)
			l.drop(queue)
			continue
		}

		for _, t := range tasks {
			l.tasks, l.bytes = append(l.tasks, t), l.bytes+t.SizeVT()
		}

		if a := s.leased.Available; len(tasks) > 0 && a.GetCount() > 0 && a.RatePolicy == "" { // tasks were left, so the response is full
			return
		}
	}
}

func (l *leaseCall) drop(queue string) {
	delete(l.sources, queue)
	l.queues = slices.DeleteFunc(l.queues, func(name string) bool { return name == queue })
}

// takeWithBudget reserves memory for the largest possible result, and then calls takeInterruptibly. Reserving first ensures that tasks are
// never leased without the memory to return them.
func (s *source) takeWithBudget(ctx context.Context, skipIfSlow bool) ([]*pb.Task, error) {
	memory := budget.FromContext(ctx)
	maxBytes := min(int64(s.command.Max)*maxPayload, int64(s.command.MaxBytes))
	if err := memory.Reserve(ctx, maxBytes); err != nil {
		return nil, err
	}
	defer memory.ForceReserve(-maxBytes)
	return s.takeInterruptibly(ctx, skipIfSlow)
}

// takeInterruptibly leases tasks from the queue, but returns early when ctx is done, or if skipIfSlow is set and the shard does not
// respond within longShardWait. The lease command then continues in the background, and any tasks that it leases are abandoned. After an
// error, s must not be used.
func (s *source) takeInterruptibly(ctx context.Context, skipIfSlow bool) ([]*pb.Task, error) {
	type result struct {
		tasks []*pb.Task
		err   error
	}

	if skipIfSlow {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, longShardWait)
		defer cancel()
	}

	taken := make(chan result)
	s.work.Go(func() {
		leaseCtx, cancel := context.WithTimeout(s.ctx, serve.RequestTimeout+time.Second)
		defer cancel()

		tasks, err := s.take(leaseCtx)
		select {
		case taken <- result{tasks, err}:
		case <-ctx.Done():
			s.abandon()
		}
	})

	select {
	case r := <-taken:
		return r.tasks, r.err
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: lease tasks: %w", fsm.ErrOutcomeUnknown, ctx.Err())
	}
}
