package limits

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// Every acknowledged policy update must appear in the policy's change history with the requested rate.
func TestComparePolicyChangesDetectsLostUpdates(t *testing.T) {
	update := func(requestedRate, revision, returnedRate uint32) history.Op {
		op := history.Op{Outcome: history.Definite, Input: PolicyOp{Rate: requestedRate}, Output: &pb.Policy{Revision: revision, RateLimit: returnedRate}}
		return op
	}

	stored := func(revision, rate uint32) *pb.PolicyChange {
		return &pb.PolicyChange{Action: "update", Revision: revision, Policy: &pb.Policy{RateLimit: rate}}
	}

	unknown := history.Op{Outcome: history.Unknown, Input: PolicyOp{Rate: 9}, Error: "timeout"}
	failed := history.Op{Outcome: history.Failed, Input: PolicyOp{Rate: 9}, Error: "unavailable"}
	for _, test := range []struct {
		name          string
		ops           []history.Op
		changes       []*pb.PolicyChange
		wantViolation bool
	}{
		{"all there", []history.Op{update(5, 2, 5), update(6, 3, 6)}, []*pb.PolicyChange{stored(3, 6), stored(2, 5)}, false},
		{"one is lost", []history.Op{update(5, 2, 5), update(6, 3, 6)}, []*pb.PolicyChange{stored(2, 5)}, true},
		{"one has another rate", []history.Op{update(5, 2, 5)}, []*pb.PolicyChange{stored(2, 7)}, true},
		{"another rate was acknowledged", []history.Op{update(5, 2, 7)}, []*pb.PolicyChange{stored(2, 5)}, true},
		{"one of unknown outcome", []history.Op{update(5, 2, 5), unknown}, []*pb.PolicyChange{stored(3, 9), stored(2, 5)}, false},
		{"one that failed", []history.Op{update(5, 2, 5), failed}, []*pb.PolicyChange{stored(3, 9), stored(2, 5)}, true},
		{"one that was not requested", []history.Op{update(5, 2, 5)}, []*pb.PolicyChange{stored(3, 9), stored(2, 5)}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			if violations := comparePolicyChanges(test.ops, test.changes); (len(violations) > 0) != test.wantViolation {
				t.Errorf("want violation %v, got %v", test.wantViolation, violations)
			}
		})
	}
}
