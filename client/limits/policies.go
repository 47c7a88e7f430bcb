package limits

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
)

// Policy is a stored rate limit policy, and NewPolicy is the input of CreatePolicy. api/proto/holdfast/v1/policy.proto
// documents their fields and the other administrative calls.
type (
	Policy    = pb.Policy
	NewPolicy = pb.CreatePolicyRequest
)

// CreatePolicy adds a policy. If its name is taken, the error is a client.ErrConflict. It requires the admin role.
func (l *Limits) CreatePolicy(ctx context.Context, p *NewPolicy) (*Policy, error) {
	return pb.NewPoliciesClient(l.c.Retrying()).CreatePolicy(ctx, p)
}

// Assign applies a policy to the given clients; "*" means all clients. It requires the admin role.
func (l *Limits) Assign(ctx context.Context, policy string, clients ...string) error {
	_, err := pb.NewPoliciesClient(l.c.Retrying()).AssignClients(ctx, &pb.AssignClientsRequest{PolicyId: policy, ClientIds: clients})
	return err
}
