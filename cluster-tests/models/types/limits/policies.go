package limits

import (
	"context"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// policiesName is the data type of policy updates. The updates go through the catalog's log, which no model replays, so they
// are compared with the policy's change history instead.
const policiesName = "policies"

// Policies returns the data type of policy updates. It has no workload of its own; the rate limit workload sends them.
func Policies() models.Type { return models.Type{Name: policiesName} }

// PolicyOp is the Input of a policy update. The Output is a *pb.Policy.
type PolicyOp struct {
	PolicyID string `json:"policy"`
	Rate     uint32 `json:"rate"`
}

// DataType implements history.Input.
func (PolicyOp) DataType() string { return policiesName }

// Describe implements history.Input.
func (p PolicyOp) Describe() string { return "change of policy " + p.PolicyID }

// CreateAndAssignPolicy creates a policy for one resource and assigns it to all clients. If req.Resource is empty, it
// defaults to the policy's name.
func CreateAndAssignPolicy(ctx context.Context, cl *client.Client, req *pb.CreatePolicyRequest) (*pb.Policy, error) {
	if req.Resource == "" {
		req.Resource = req.Name
	}

	api := pb.NewPoliciesClient(cl.Conn())
	p, err := api.CreatePolicy(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("create policy %s: %w", req.Name, err)
	}

	if _, err := api.AssignClients(ctx, &pb.AssignClientsRequest{PolicyId: p.PolicyId, ClientIds: []string{"*"}}); err != nil {
		return nil, fmt.Errorf("assign policy %s: %w", req.Name, err)
	}
	return p, nil
}

// checkPolicyHistory compares the updates that clients sent with the policy's change history in the catalog. Every
// acknowledged update must appear there with its revision, and every recorded update must have been requested.
func checkPolicyHistory(ctx context.Context, cl *client.Client, policyID string, ops []history.Op) []models.Violation {
	h, err := pb.NewPoliciesClient(cl.Conn()).PolicyHistory(ctx, &pb.PolicyHistoryRequest{PolicyId: policyID})
	if err != nil {
		return []models.Violation{models.Violationf(models.KindPolicy, "read the history of the policy: %v", err)}
	}
	return comparePolicyChanges(ops, h.Changes)
}

func comparePolicyChanges(ops []history.Op, changes []*pb.PolicyChange) (violations []models.Violation) {
	rates := make(map[uint32]uint32) // by revision
	var updates int
	for _, c := range changes {
		if c.Action == "update" {
			updates++
			rates[c.Revision] = c.Policy.RateLimit
		}
	}

	possible := 0 // the updates that were acknowledged or have an unknown outcome
	acknowledged := 0
	for _, op := range ops {
		in, ok := op.Input.(PolicyOp)
		if !ok || op.Outcome == history.Failed {
			continue
		}

		possible++
		if op.Outcome != history.Definite {
			continue
		}

		acknowledged++
		p := op.Output.(*pb.Policy)
		if rate, found := rates[p.Revision]; !found || rate != in.Rate || p.RateLimit != in.Rate {
			violations = append(violations, models.Violationf(models.KindPolicy, "revision %d was acknowledged at %v with rate %d, but %d was requested and the catalog has %d",
				p.Revision, op.Return, p.RateLimit, in.Rate, rate))
		}
	}

	if updates < acknowledged || updates > possible {
		violations = append(violations, models.Violationf(models.KindPolicy, "the catalog has %d changes of the policy, but %d were acknowledged and at most %d applied",
			updates, acknowledged, possible))
	}
	return violations
}
