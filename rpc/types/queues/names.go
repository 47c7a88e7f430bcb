package queues

import (
	"cmp"
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// within returns the name patterns of the queues on which p has the given role. A command carries them in its Within field, so that the
// shard can check access.
func within(p *access.Principal, role access.Role) []string {
	return tenant.Of(p, role, access.Queues).Patterns()
}

// queueRequest is a pointer to a request message that has a queue field.
type queueRequest[Q any] interface {
	*Q
	GetQueue() string
}

// onQueue wraps an operation so that the client must have the operation's role on the queue in the request.
func onQueue[Q any, P queueRequest[Q]](o serve.Op) serve.Op {
	return serve.OnAll(o, func(req *Q) []string { return tenant.NonEmpty(P(req).GetQueue()) })
}

// onTask wraps an operation whose request has a task id and an optional queue. The task's queue is only known in the shard, so the
// operation must set Within for the shard to check access.
func onTask[Q any, P queueRequest[Q]](o serve.Op) serve.Op { return onQueue[Q, P](o).Filtered() }

func leaseNames(req *pb.LeaseRequest) []string {
	return append(tenant.NonEmpty(req.Queue), req.Queues...)
}

func scheduleNames(req *pb.PutScheduleRequest) []string {
	return []string{req.Name, cmp.Or(req.Task.GetQueue(), req.Queue, defaultQueue)}
}

// submitNames returns the id of a workflow and the queues of its tasks, without duplicates or empty names.
func submitNames(req *pb.SubmitRequest) []string {
	names := []string{req.WorkflowId}
	for _, t := range req.Tasks {
		names = append(names, t.GetQueue())
	}
	return distinct(tenant.NonEmpty(names...))
}

// allowEnqueue returns an error unless p may add the tasks to a queue. The role send is enough, except for fields that involve
// existing tasks.
func allowEnqueue(p *access.Principal, queue string, tasks ...*pb.NewTask) error {
	role := access.Send
	for _, t := range tasks {
		if t.GetReplace() {
			role = access.Write
		}

		// markUnknown hides the parents that p may not read, so a client that may only send would add a task that fails unnoticed.
		if len(t.GetDependsOn()) > 0 && !p.May(access.Read, access.Queues, queue) {
			return serve.Deny(p, access.Read, access.Queues, queue)
		}
	}
	return tenant.Of(p, role, access.Queues).Allow(queue)
}

// allowFollowUps returns an error unless p may add the follow-ups of req. A follow-up without a queue goes to the queue of the
// completed task, which only the shard knows. The result is therefore the patterns of the queues in which p may complete the task,
// in the form that within returns.
func allowFollowUps(p *access.Principal, req *pb.CompleteRequest) ([]string, error) {
	role := access.Consume // what p needs for the task's own queue, in addition to Consume
	for _, t := range req.FollowUps {
		switch {
		case t.GetQueue() != "":
			if err := allowEnqueue(p, t.Queue, t); err != nil {
				return nil, err
			}
		case t.GetReplace():
			role = access.Write
		case role != access.Write:
			role = access.Send
		}
	}

	if role == access.Consume || p.MayAll(role, access.Queues, "") {
		return within(p, access.Consume), nil
	}

	// Patterns are names or prefixes, so where two of them overlap, the overlap is the narrower one.
	var both []string
	for _, g := range p.Grants {
		mayConsume := p.Covers(access.Grant{Role: access.Consume, Area: access.Queues, Pattern: g.Pattern})
		if mayConsume && p.Covers(access.Grant{Role: role, Area: access.Queues, Pattern: g.Pattern}) {
			both = append(both, g.Pattern)
		}
	}

	if len(both) == 0 {
		return nil, serve.Errorf(serve.PermissionDenied, "%s lacks the role %s for the task's queue, which a follow-up in that queue needs", p.Name, role)
	}
	return distinct(both), nil
}

// hideHolder removes the id of the existing task from a duplicate-key error, unless p may read the queue.
func hideHolder(p *access.Principal, queue string, err error) error {
	if serve.HolderOf(err) == "" || p.May(access.Read, access.Queues, queue) {
		return err
	}
	return serve.Errorf(serve.Duplicate, "the unique key is taken")
}

// allowPolicy returns an error unless the client may take tokens from a rate limit policy. The check happens at configuration time,
// because the node later takes the tokens without the client's credentials.
func allowPolicy(ctx context.Context, policy string) error {
	if _, isID := catalog.ParsePolicyID(policy); isID {
		policy = "*"
	}
	return tenant.From(ctx, access.Write, access.Limits).Allow(policy)
}
