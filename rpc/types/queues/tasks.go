package queues

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

func (e *Engine) taskOps() []serve.Op {
	// A retry of a batch sends the chunks that have failed, and a retry of a lease omits the tasks that are no longer leased.
	enqueueBatch := serve.Handled("EnqueueBatch", 0, serve.Send, serve.Traffic, e.enqueueBatch).WithoutStoredResponse()
	lease := serve.Handled("Lease", 0, serve.Consume, serve.Traffic, e.Lease).WithoutStoredResponse()

	return []serve.Op{
		onQueue[pb.NewTask](opWithActor[pb.EnqueueResponse](e, "Enqueue", pb.FrameEnqueue, serve.Send, serve.Traffic, e.planEnqueue)),
		onQueue[pb.EnqueueBatchRequest](serve.InFrames(enqueueBatch, pb.FrameEnqueueBatch, e.planBatch)),
		serve.OnAll(serve.InFrames(lease, pb.FrameLease, e.planLease), leaseNames),
		serve.OnAll(serve.Handled("Wait", 0, serve.Read, serve.Traffic, e.Wait), leaseNames),
		onTask[pb.CompleteRequest](serve.Planned("Complete", pb.FrameComplete, serve.Consume, serve.Traffic, e.planComplete)),
		onTask[pb.FailRequest](serve.Planned("Fail", pb.FrameFail, serve.Consume, serve.Traffic, e.planFail)),
		onTask[pb.ExtendRequest](serve.Planned("Extend", pb.FrameExtend, serve.Consume, serve.Traffic, planExtend)),
		onTask[pb.ReleaseRequest](serve.Planned("Release", pb.FrameRelease, serve.Consume, serve.Traffic, e.planRelease)),
		onTask[pb.TaskRequest](opWithActor[pb.Outcome](e, "Cancel", pb.FrameCancel, serve.Write, serve.DataChange, e.planAction(queues.OpCancel))),
		onTask[pb.TaskRequest](opWithActor[pb.Outcome](e, "Retry", pb.FrameRetry, serve.Write, serve.DataChange, e.planAction(queues.OpRetry))),
		onTask[pb.TaskRequest](opWithActor[pb.Outcome](e, "DeleteTask", pb.FrameDeleteTask, serve.Write, serve.DataChange, e.planAction(queues.OpDeleteTask))),
		onTask[pb.UpdateTaskRequest](opWithActor[pb.Outcome](e, "UpdateTask", pb.FrameUpdateTask, serve.Write, serve.DataChange, e.planUpdate)).Since(queues.FairnessLevel),
		onTask[pb.ProgressRequest](serve.Planned("ReportProgress", pb.FrameProgress, serve.Consume, serve.Traffic, e.planProgress)).Since(queues.FairnessLevel),
		onTask[pb.AwaitTaskRequest](serve.Handled("AwaitTask", 0, serve.Read, serve.DataRead, e.awaitTask)).Since(queues.FairnessLevel),
		onTask[pb.TaskRequest](serve.Planned("GetTask", 0, serve.Read, serve.DataRead, e.planGetTask)), // not allowed in frames: the response could be huge
	}
}

// anonymousActor is recorded in a task's timeline (its event history) if the client's name and address are unknown, as for requests that
// arrive in a frame.
const anonymousActor = "client"

func actor(ctx context.Context) string {
	return cmp.Or(strings.ToValidUTF8(serve.Actor(ctx), ""), anonymousActor)
}

// messageOf is a pointer to the protobuf message T.
type messageOf[T any] interface {
	*T
	proto.Message
}

// opWithActor returns the operation for a command that records its client in the task's timeline. plan receives the client's name,
// or anonymousActor if the request arrives in a frame.
func opWithActor[R, Q any, PR messageOf[R], PQ messageOf[Q]](
	e *Engine, method string, number uint8, role serve.Access, class serve.AuditClass,
	plan func(req PQ, w serve.RequestIdentity, by string) (serve.Step, error),
) serve.Op {
	plain := serve.Handled(method, 0, role, class, func(ctx context.Context, req PQ) (PR, error) {
		s, err := plan(req, serve.IdentityOf(ctx), actor(ctx))
		return calls.Run[PR](ctx, e.node, queues.TypeID, s, err)
	})
	return serve.InFrames(plain, number, func(req PQ, w serve.RequestIdentity) (serve.Step, error) { return plan(req, w, anonymousActor) })
}

func (e *Engine) planComplete(req *pb.CompleteRequest, w serve.RequestIdentity) (serve.Step, error) {
	allowed, err := allowFollowUps(w.Principal, req)
	if err != nil {
		return serve.Step{}, err
	}

	var c checker
	c.AtMost("result", len(req.Result), maxPayload, "bytes")
	command := &state.Complete{Result: req.Result, FollowUps: c.followUps(req, serve.Now(e.node)), Token: c.token(w, req.TaskId, req.Queue, req.LeaseToken)}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	if err := cmp.Or(e.checkLevel(command.FollowUps...), e.checkSizeLevel("a result with follow-ups", completionBytes(req))); err != nil {
		return serve.Step{}, err
	}

	command.Token.Within = allowed
	command.FullQueue = e.usage.fullQueues(command.FollowUps)
	s, err := e.outcomeStep(command.Token.Id, queues.OpComplete, command)
	return e.checkParentsFirst(s, w, command, command.FollowUps), err
}

func (e *Engine) planFail(req *pb.FailRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c checker
	command := &state.Fail{
		Error: strings.ToValidUTF8(req.Error[:min(len(req.Error), maxErrorBytes)], ""), Permanent: req.Permanent, Random: rand.Uint32(),
		RetryAfterMs: c.optionalMillis("retry_after", req.RetryAfter), Token: c.token(w, req.TaskId, req.Queue, req.LeaseToken),
	}

	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return e.outcomeStep(command.Token.Id, queues.OpFail, command)
}

func (e *Engine) planRelease(req *pb.ReleaseRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c checker
	command := &state.Release{DelayMs: c.Millis("delay", req.Delay, 0, century), Token: c.token(w, req.TaskId, req.Queue, req.LeaseToken)}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return e.outcomeStep(command.Token.Id, queues.OpRelease, command)
}

func planExtend(req *pb.ExtendRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c checker
	command := &state.Extend{LeaseMs: c.positiveMillis("lease_seconds", req.LeaseSeconds, 1, day), Token: c.token(w, req.TaskId, req.Queue, req.LeaseToken)}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	return stepTo(pb.ID(command.Token.Id).Slot(), queues.OpExtend, command, func(r *state.Extended, _ serve.StepResult) (proto.Message, error) {
		return &pb.ExtendResponse{LeaseExpiresAt: timestamp(r.ExpiresAt), LeaseSeconds: seconds(r.ExpiresAt - r.Now), Cancelled: r.Cancelled}, nil
	})
}

func (e *Engine) planProgress(req *pb.ProgressRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c checker
	c.Between("percent", req.GetPercent(), 0, 100)
	command := &state.ReportProgress{Percent: req.Percent, Note: c.Text("note", req.Note), Token: c.token(w, req.TaskId, req.Queue, req.LeaseToken)}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return e.outcomeStep(command.Token.Id, queues.OpProgress, command)
}

func (e *Engine) planUpdate(req *pb.UpdateTaskRequest, w serve.RequestIdentity, by string) (serve.Step, error) {
	ref, err := taskRef(&pb.TaskRequest{TaskId: req.TaskId, Queue: req.Queue}, by, within(w.Principal, serve.Write))
	var c checker
	c.Add(err)

	command := &state.UpdateTask{Task: ref, DelayMs: c.optionalMillis("delay", req.Delay)}
	if req.Priority != nil {
		command.Priority = new(c.priority(*req.Priority))
	}
	if req.RunAt != nil {
		command.RunAt = new(c.TimeCeil("run_at", req.RunAt))
	}

	switch {
	case req.RunAt != nil && req.Delay != nil:
		c.Failf("set either run_at or delay, not both")
	case req.RunAt == nil && req.Delay == nil && req.Priority == nil:
		c.Failf("nothing to change: set priority, run_at or delay")
	}

	if c.Err != nil {
		return serve.Step{}, c.Err
	}
	return e.outcomeStep(ref.Id, queues.OpUpdateTask, command)
}

func taskRef(req *pb.TaskRequest, by string, within []string) (*state.TaskRef, error) {
	var c checker
	ref := &state.TaskRef{Id: c.id("task_id", req.TaskId), Queue: c.name("queue", req.Queue), By: by, Within: within}
	return ref, c.Err
}

// planAction returns the planning function for Cancel, Retry or DeleteTask, which act on a task without a lease token.
func (e *Engine) planAction(op uint8) func(*pb.TaskRequest, serve.RequestIdentity, string) (serve.Step, error) {
	return func(req *pb.TaskRequest, w serve.RequestIdentity, by string) (serve.Step, error) {
		role := serve.Write
		if req.Force {
			role = serve.Admin
		}

		ref, err := taskRef(req, by, within(w.Principal, role))
		switch {
		case err != nil:
			return serve.Step{}, err
		case req.Force && !w.Principal.MaySome(role, access.Queues):
			return serve.Step{}, tenant.Of(w.Principal, role, access.Queues).Allow(cmp.Or(req.Queue, "*"))
		case req.Force && !serve.AllHaveLevel(e.node, fsm.RulesLevel):
			return serve.Step{}, fmt.Errorf("%w: force", fsm.ErrTooNew)
		}

		ref.Force = req.Force
		return e.outcomeStep(ref.Id, op, ref)
	}
}

// outcomeStep returns the step for a command on one task whose result is a state.Outcome. If a worker reports after it has lost its lease,
// the command still succeeds, with Late set, so that its state changes are committed. outcomeStep turns that result into an error for the
// client.
func (e *Engine) outcomeStep(id uint64, op uint8, command proto.Message) (serve.Step, error) {
	return stepTo(pb.ID(id).Slot(), op, command, func(r *state.Outcome, d serve.StepResult) (proto.Message, error) {
		if r.Late && r.State == state.State_CANCELLED {
			return nil, classify(queues.Cancelled(id))
		}
		if r.Late {
			return nil, classify(queues.LeaseLost(id))
		}

		e.observe(op, r, d)
		return &pb.Outcome{TaskId: pb.ID(id).String(), State: stateName(r.State), RunAt: timestamp(r.RunAt), Repeated: r.Repeated}, nil
	})
}

// childrenTimeout is how long GetTask waits for the shards of a task's children (the tasks that depend on it).
const childrenTimeout = 300 * time.Millisecond

func (e *Engine) planGetTask(req *pb.TaskRequest, w serve.RequestIdentity) (serve.Step, error) {
	ref, err := taskRef(req, "", within(w.Principal, serve.Read))
	if err != nil {
		return serve.Step{}, err
	}

	s, err := stepTo(pb.ID(ref.Id).Slot(), queues.OpGetTask, ref, func(r *state.TaskInfo, _ serve.StepResult) (proto.Message, error) {
		return taskForRead(r, r.Now, req.OmitPayload), nil
	})
	info := &state.TaskInfo{}
	s.NeedsSlowPath = func(d serve.StepResult) bool {
		return decode(d, info) == nil && (e.overdue(info.Task.Queue, info) || (len(ref.Within) > 0 && len(info.Children) > 0))
	}

	s.SlowPath = func(ctx context.Context, _ serve.StepResult) (proto.Message, error) {
		if err := e.read(ctx, info.Task.Queue, queues.OpGetTask, ref, info); err != nil {
			return nil, err
		}

		if len(ref.Within) > 0 { // a tenant sees only its own children, and none from unresponsive shards
			ctx, cancel := context.WithTimeout(ctx, childrenTimeout)
			defer cancel()
			states, _ := e.statesOf(ctx, info.Children)
			own := tenant.Of(w.Principal, access.Read, access.Queues)
			info.Children = slices.DeleteFunc(info.Children, func(id uint64) bool { return !own.Has(states[id].GetQueue()) })
		}
		return taskForRead(info, info.Now, req.OmitPayload), nil
	}

	return s, err
}
