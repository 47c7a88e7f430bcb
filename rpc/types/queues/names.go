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

func completeNames(req *pb.CompleteRequest) []string { return withQueues(req.Queue, req.FollowUps) }

func submitNames(req *pb.SubmitRequest) []string { return withQueues(req.WorkflowId, req.Tasks) }

func scheduleNames(req *pb.PutScheduleRequest) []string {
	return []string{req.Name, cmp.Or(req.Task.GetQueue(), req.Queue, defaultQueue)}
}

// withQueues returns name and the queues of the tasks, without duplicates or empty names.
func withQueues(name string, tasks []*pb.NewTask) []string {
	names := []string{name}
	for _, t := range tasks {
		names = append(names, t.GetQueue())
	}
	return distinct(tenant.NonEmpty(names...))
}

// allowPolicy returns an error unless the client may take tokens from a rate limit policy. The check happens at configuration time,
// because the node later takes the tokens without the client's credentials.
func allowPolicy(ctx context.Context, policy string) error {
	if _, isID := catalog.ParsePolicyID(policy); isID {
		policy = "*"
	}
	return tenant.From(ctx, access.Write, access.Limits).Allow(policy)
}
