package queues

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// source leases tasks from one queue for one request.
type source struct {
	*Engine
	command  *state.LeaseTasks
	request  serve.Caller
	position int    // of the queue in the request, or inFrame
	number   uint64 // how many commands the request has sent to the queue
	// keepOnDisconnect means that the client can fetch its tasks again with an idempotency key, so they stay leased if it disconnects.
	keepOnDisconnect bool

	// The result of the latest command.
	leased   *state.Leased
	replayed bool
}

// inFrame is the source.position of a lease in a frame.
const inFrame = -1

// frameLeaseBytes is the byte budget that the leases in one frame share. Each lease can still get at least one task.
const frameLeaseBytes = 16 << 20

func (e *Engine) planLease(req *pb.LeaseRequest, who serve.RequestIdentity) (serve.Step, error) {
	d, err := parseLeaseRequest(req)
	if err != nil {
		return serve.Step{}, err
	}
	if len(d.queues) > 1 || d.wait > 0 {
		return serve.Step{}, serve.Invalidf("a lease in a frame must have one queue and no wait_seconds")
	}

	s := &source{Engine: e, command: d.command(d.queues[0]), position: inFrame, leased: &state.Leased{}}
	s.command.MaxBytes = uint32(frameLeaseBytes / len(who.Frame.Ops))
	plan, err := step(s.slot(), queues.OpLease, s.command)
	plan.NeedsSlowPath = func(d serve.StepResult) bool {
		return d.Code == fsm.OK && s.leased.UnmarshalVT(d.Body) == nil && (len(s.leased.Grants) > 0 || s.needsTokens())
	}

	plan.FastPath = func(d serve.StepResult) (proto.Message, error) { return &pb.LeaseResponse{}, d.Err() }
	plan.SlowPath = func(ctx context.Context, d serve.StepResult) (proto.Message, error) {
		s.request = serve.FrameCaller(e.node, who)
		s.replayed = d.Replayed

		if d.Replayed && s.needsTokens() {
			if err := s.replay(ctx); err != nil {
				return nil, err
			}
		}

		tasks, err := s.finishWithBudget(ctx)
		return &pb.LeaseResponse{Tasks: tasks}, err
	}

	return plan, err
}

func (s *source) slot() uint16 { return routing.Slot(s.command.Selector.Queue) }

// windowExhausted reports whether a lease in a frame has issued fsm.MaxWindow commands, the most for which the shard keeps
// idempotency records.
func (s *source) windowExhausted() bool { return s.position == inFrame && s.number == fsm.MaxWindow }

// needsTokens reports whether the latest command leased nothing only because the queue's rate policy requires tokens.
func (s *source) needsTokens() bool {
	a := s.leased.GetAvailable()
	return len(s.leased.GetGrants()) == 0 && a.GetCount() > 0 && a.RatePolicy != ""
}

// propose issues the request's next lease command. If replayOnly is set, it only fetches the stored result of that command from an earlier
// attempt.
func (s *source) propose(ctx context.Context, replayOnly bool) error {
	// A client can poll with one idempotency key any number of times, so each full window of results is followed by a new one.
	caller := s.request
	if s.position != inFrame {
		caller = caller.ForItem(s.node, s.position+maxQueues*int(s.number/fsm.MaxWindow))
	}

	resp := &state.Leased{}
	id := serve.CallID{Number: s.number%fsm.MaxWindow + 1, ReplayOnly: replayOnly}
	out, err := s.execute(ctx, caller, id, s.slot(), queues.OpLease, s.command, resp)
	if err == nil {
		s.number++
		s.leased = resp
		s.replayed = out.Replayed
	}
	return err
}

// replay reads the stored results of an earlier attempt of the request, until it finds one that leased tasks or there are no more.
// It leases nothing.
func (s *source) replay(ctx context.Context) error {
	for len(s.leased.GetGrants()) == 0 && !s.windowExhausted() {
		if err := s.propose(ctx, true); serve.CodeOf(err) == fsm.Expired {
			break
		} else if err != nil {
			return err
		}
	}
	return nil
}

// take issues a lease command and returns the leased tasks. If the command has only dead-lettered messages, take repeats it, because
// their move unblocks their FIFO groups.
func (s *source) take(ctx context.Context) ([]*pb.Task, error) {
	const maxRounds = 3

	for round := 1; ; round++ {
		s.command.RatePolicy = ""
		if err := s.propose(ctx, false); err != nil {
			return nil, err
		}

		tasks, err := s.finish(ctx)
		if err != nil || s.leased.DeadLetterQueue == "" {
			return tasks, err
		}

		moved := s.completeMoves(ctx, s.command.Selector.Queue, s.leased.DeadLetterQueue) == nil
		if !moved || len(s.leased.Grants) > 0 || round == maxRounds {
			return tasks, nil
		}
	}
}

// finishWithBudget reserves memory for the tasks, and then calls finish. If the reservation fails, it releases the tasks.
func (s *source) finishWithBudget(ctx context.Context) ([]*pb.Task, error) {
	memory := budget.FromContext(ctx)
	reserved := min(int64(s.command.Max)*maxPayload, int64(s.command.MaxBytes)+maxPayload, queues.MaxBytes)
	if err := memory.Reserve(ctx, reserved); err != nil {
		s.release()
		return nil, serve.Errorf(serve.Overloaded, "no memory for the tasks: %v", err)
	}

	tasks, err := s.finish(ctx)
	for _, t := range tasks {
		reserved -= int64(t.SizeVT())
	}

	memory.ForceReserve(-reserved)
	return tasks, err
}

// finish returns the tasks that the latest command leased. If the queue's rate policy blocked that command, finish acquires tokens
// and repeats it.
func (s *source) finish(ctx context.Context) ([]*pb.Task, error) {
	if a := s.leased.Available; s.needsTokens() && !s.windowExhausted() {
		err := s.WithRateLimit(ctx, s.command.Selector.Queue, a.RatePolicy, min(a.Count, s.command.Max), func(tokens uint32) (uint32, error) {
			s.command.RatePolicy = a.RatePolicy
			s.command.Max = tokens
			err := s.propose(ctx, false)
			return uint32(len(s.leased.Grants)), err
		})
		if err != nil {
			s.release()
			return nil, err
		}
	}

	tasks, err := s.tasks(ctx)
	if err != nil {
		s.abandon()
		return nil, serve.Errorf(serve.OutcomeUnknown, "tasks were leased, but cannot be read: %v", err)
	}
	return tasks, nil
}

// tasks returns the tasks of the latest command, except those whose lease has ended since.
func (s *source) tasks(ctx context.Context) ([]*pb.Task, error) {
	grants := s.leased.GetGrants()
	if len(grants) == 0 {
		return nil, nil
	}

	list, err := s.readGranted(ctx)
	if err != nil {
		return nil, err
	}

	now := s.leased.Available.GetNow()
	if s.replayed {
		now = list.Now
	}

	tasks := make([]*pb.Task, 0, len(grants))
	found := list.Tasks
	for _, g := range grants {
		if len(found) == 0 || found[0].Task.Id != g.Id {
			continue
		}

		// Check the queue as well as the lease. A client that forges a request fingerprint could replay the stored result of a different
		// request, which may refer to a task in any queue.
		if info := found[0]; info.Task.Queue == s.command.Selector.Queue && info.Task.Fence == g.Fence && info.Task.Lease.GetExpiresAt() > list.Now {
			info.Task.Timeline = nil
			t := taskOf(info, now)
			t.LeaseToken = tokenOf(g, s.leased.Secret)
			t.Attempt = g.Attempt
			tasks = append(tasks, t)
		}
		found = found[1:]
	}

	return tasks, nil
}

// readGranted reads the leased tasks. Any replica that has applied the lease can serve the read without a quorum. The tasks' fencing
// tokens show whether the local replica has applied it. Comparing log indexes would not work, because the lease may have been forwarded to
// another shard.
func (s *source) readGranted(ctx context.Context) (*state.TaskList, error) {
	ids := &state.TaskIDs{Ids: make([]uint64, len(s.leased.Grants))}
	list := &state.TaskList{}

	for i, g := range s.leased.Grants {
		ids.Ids[i] = g.Id
	}

	shard, _ := s.node.ShardOf(s.command.Selector.Queue)
	if replica, here := s.node.Replica(shard); here && !s.replayed && readLocal(replica, queues.OpGetLeased, ids, list) == nil {
		if slices.EqualFunc(list.Tasks, s.leased.Grants, func(t *state.TaskInfo, g *state.Grant) bool { return t.Task.Fence >= g.Fence }) {
			return list, nil
		}
	}
	return list, s.Do(ctx, s.slot(), queues.OpGetLeased, ids, list)
}

// abandon releases tasks that cannot be delivered, unless the client can fetch them by retrying with its idempotency key.
func (s *source) abandon() {
	if !s.keepOnDisconnect {
		s.release()
	}
}

// release releases the tasks of the latest command. If that fails, their leases eventually expire.
func (s *source) release() {
	ctx, cancel := context.WithTimeout(s.ctx, serve.RequestTimeout)
	defer cancel()

	shard, _ := s.node.ShardOf(s.command.Selector.Queue)
	for grants := range slices.Chunk(s.leased.GetGrants(), fsm.MaxOps) {
		calls := make([]fsm.Call, len(grants))
		for i, g := range grants {
			release, _ := step(0, queues.OpRelease, &state.Release{Token: &state.Token{Id: g.Id, Fence: g.Fence, Secret: s.leased.Secret}})
			calls[i] = release.Call
		}

		if _, err := s.node.Do(ctx, shard, calls); err != nil {
			s.log.Warn("cannot release tasks that no worker received; their leases will expire", "shard", shard, "error", err)
		}
	}

	s.leased = nil
}
