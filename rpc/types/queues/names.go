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

// within returns the patterns of the queues for which p has a role.
func within(p *access.Principal, role access.Role) []string {
	return tenant.Of(p, role, access.Queues).Patterns()
}

// queueRequest is a request with a queue.
type queueRequest[Q any] interface {
	*Q
	GetQueue() string
}

// onQueue returns an operation that needs its role for the queue of the request.
func onQueue[Q any, P queueRequest[Q]](o serve.Op) serve.Op {
	return serve.OnAll(o, func(req *Q) []string { return tenant.Given(P(req).GetQueue()) })
}

// onTask is like onQueue, for a request with a task id and an optional queue. The operation must set Within.
func onTask[Q any, P queueRequest[Q]](o serve.Op) serve.Op { return onQueue[Q, P](o).Filtered() }

func leaseNames(q *pb.LeaseRequest) []string { return append(tenant.Given(q.Queue), q.Queues...) }

func completeNames(q *pb.CompleteRequest) []string { return withQueues(q.Queue, q.FollowUps) }

func submitNames(q *pb.SubmitRequest) []string { return withQueues(q.WorkflowId, q.Tasks) }

func scheduleNames(req *pb.PutScheduleRequest) []string {
	return []string{req.Name, cmp.Or(req.Task.GetQueue(), req.Queue, defaultQueue)}
}

// withQueues returns a name and the queues that tasks name.
func withQueues(name string, tasks []*pb.NewTask) []string {
	names := []string{name}
	for _, t := range tasks {
		names = append(names, t.GetQueue())
	}
	return distinct(tenant.Given(names...))
}

// allowPolicy returns an error unless the client may take tokens from a policy. The node later takes them without the client's
// credentials.
func allowPolicy(ctx context.Context, policy string) error {
	if _, isID := catalog.ParsePolicyID(policy); isID {
		policy = "*"
	}
	return tenant.From(ctx, access.Write, access.Limits).Allow(policy)
}
