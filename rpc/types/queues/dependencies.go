package queues

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const maxParents, maxFollowUps = 1000, 1000

func (c *checker) policy(what, name string) state.Dependencies_Policy {
	switch name {
	case "", "fail":
	case "skip":
		return state.Dependencies_SKIP
	case "continue":
		return state.Dependencies_CONTINUE
	default:
		c.Failf("%s is %.40q: use fail, skip or continue", what, name)
	}
	return state.Dependencies_FAIL
}

// policies returns a task's dependency policies, without the list of parents.
func (c *checker) policies(req *pb.NewTask) *state.Dependencies {
	c.AtMost("depends_on", len(req.DependsOn), maxParents, "tasks")
	return &state.Dependencies{OnFailure: c.policy("on_failure", req.OnFailure), OnUnknown: c.policy("on_unknown", req.OnUnknown)}
}

// dependencies returns the dependencies of a task outside of a workflow, or nil.
func (c *checker) dependencies(req *pb.NewTask) *state.Dependencies {
	if req.Name != "" {
		c.Failf("name is only for the tasks of a workflow")
	}

	d := c.policies(req)
	if len(req.DependsOn) == 0 {
		return nil
	}

	if c.Err == nil {
		for _, id := range distinct(req.DependsOn) {
			d.Parents = append(d.Parents, &state.Parent{Id: c.id("depends_on", id)})
		}
	}
	return d
}

// distinct removes duplicates from a list, preserving its order.
func distinct(list []string) (first []string) {
	seen := make(map[string]bool, len(list))
	for _, s := range list {
		if !seen[s] {
			first = append(first, s)
			seen[s] = true
		}
	}
	return first
}

func (c *checker) followUps(req *pb.CompleteRequest, now time.Time) (list []*state.NewTask) {
	c.AtMost("follow_ups", len(req.FollowUps), maxFollowUps, "tasks")
	for i := 0; i < len(req.FollowUps) && c.Err == nil; i++ {
		t, err := newTask(req.FollowUps[i], now)
		if err != nil {
			c.Failf("follow_ups[%d]: %v", i, err)
		}
		list = append(list, t)
	}

	c.AtMost("the result with the follow-ups", completionBytes(req), sizes.MaxTasks, "bytes")
	return list
}

// completionBytes returns the size of a result together with its encoded follow-ups.
func completionBytes(req *pb.CompleteRequest) int {
	size := len(req.Result)
	for _, t := range req.FollowUps {
		size += t.SizeVT()
	}
	return size
}

// parentsToCheck returns the parents (the tasks listed in depends_on) that markUnknown must look up: those in a different hash slot than
// their child, or all of them if the client may not read every queue. home is the slot of the tasks whose queue field is empty.
func parentsToCheck(caller *access.Principal, home uint16, tasks []*state.NewTask) (parents []*state.Parent) {
	for _, t := range tasks {
		for _, p := range t.Dependencies.GetParents() {
			slot := home
			if t.Queue != "" {
				slot = routing.Slot(t.Queue)
			}
			if pb.ID(p.Id).Slot() != slot || !caller.MayAll(access.Read, access.Queues, "") {
				parents = append(parents, p)
			}
		}
	}
	return parents
}

// markUnknown sets Unknown on the parents whose ids have not been issued yet. A task can then only wait for older tasks, which rules out
// cycles. It also marks the parents that the client may not read, because a task receives the results of its parents. repeated means that
// an earlier attempt of the request may have been executed.
func (e *Engine) markUnknown(ctx context.Context, parents []*state.Parent, repeated bool) error {
	ids := make([]uint64, len(parents))
	for i, p := range parents {
		ids[i] = p.Id
	}

	states, err := e.statesOf(ctx, ids)
	if err != nil && repeated {
		return fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, err)
	}

	own := tenant.From(ctx, access.Read, access.Queues)
	for _, p := range parents {
		s := states[p.Id]
		p.Unknown, p.Revivals = !s.GetIssued() || !own.Has(s.GetQueue()), s.GetRevivals()
	}
	return err
}

// checkParentsFirst adapts the step of a command that creates tasks with dependencies. If any parents must be looked up, the command is
// taken out of the client's frame and executed separately, after markUnknown. That decision depends on the client's grants, which can
// change between attempts, so a retry follows whichever path the first attempt took.
func (e *Engine) checkParentsFirst(s serve.Step, w serve.RequestIdentity, command proto.Message, tasks []*state.NewTask) serve.Step {
	if !slices.ContainsFunc(tasks, func(t *state.NewTask) bool { return len(t.Dependencies.GetParents()) > 0 }) {
		return s
	}

	parents := parentsToCheck(w.Principal, s.Slot, tasks)
	slot := s.Slot
	op := s.Call.Op
	finish := s.FastPath

	if len(parents) > 0 {
		s = serve.Step{}
	}

	s.SlowPath = func(ctx context.Context, d serve.StepResult) (proto.Message, error) {
		if d.Executed() { // an earlier attempt was executed as part of its frame
			return finish(d)
		}
		ctx = serve.WithIdentity(ctx, w)
		if err := e.markUnknown(ctx, parents, w.Frame != nil || serve.IdempotencyKey(ctx) != ""); err != nil {
			return nil, err
		}

		marked, err := step(slot, op, command)
		if err != nil {
			return nil, err
		}

		marked.FastPath = finish
		return serve.Run(ctx, e.node, marked, queues.TypeID)
	}

	return s
}

type taskStates map[uint64]*state.TaskStates_Entry

// statesOf fetches the states of tasks from their shards.
func (e *Engine) statesOf(ctx context.Context, ids []uint64) (taskStates, error) {
	var mu sync.Mutex
	states := make(taskStates)

	slot := func(id uint64) uint16 { return pb.ID(id).Slot() }
	ids = slices.Compact(slices.Sorted(slices.Values(ids)))
	return states, serve.BySlot(ctx, e.node, ids, slot, func(ctx context.Context, _ uint32, part []uint64) error {
		for ids := range slices.Chunk(part, queues.MaxTasks) {
			resp := &state.TaskStates{}
			if err := e.Do(ctx, slot(ids[0]), queues.OpGetStates, &state.TaskIDs{Ids: ids}, resp); err != nil {
				return err
			}

			mu.Lock()
			for i, entry := range resp.Entries {
				states[ids[i]] = entry
			}
			mu.Unlock()
		}
		return nil
	})
}

func (e *Engine) getDependency(ctx context.Context, req *pb.DependencyRequest) (*pb.Dependency, error) {
	var c checker
	ref := &state.ParentRef{Task: c.id("task_id", req.TaskId), Queue: c.name("queue", req.Queue), Parent: c.id("dependency_id", req.DependencyId)}
	if c.Err != nil {
		return nil, c.Err
	}

	ref.Within = within(access.From(ctx), serve.Read)
	p := &state.Parent{}
	err := e.Do(ctx, pb.ID(ref.Task).Slot(), queues.OpGetParent, ref, p)
	return dependencyOf(p), err
}

func dependencyOf(p *state.Parent) *pb.Dependency {
	d := &pb.Dependency{
		TaskId: pb.ID(p.Id).String(), Name: p.Name, Result: p.Output.GetResult(), Error: p.Output.GetError(),
		ResultOmitted: p.OutputBytes > 0 && p.Output == nil,
	}

	if p.Unknown {
		d.State = "unknown"
	} else if p.State != state.State_NONE {
		d.State = stateName(p.State)
	}
	return d
}
