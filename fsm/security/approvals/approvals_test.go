package approvals

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

func submit(s *messagetest.Shard, person string, digest byte) error {
	_, err := messagetest.Do[pb.ApprovalRef](s, OpRequest, &pb.StoredApproval{
		Approval: &pb.Approval{Person: person, Digest: []byte{digest}}, Change: &pb.HeldChange{Request: []byte{1}},
	})
	return err
}

func newShardWithRequests(t *testing.T, n byte) *messagetest.Shard {
	s := messagetest.New(t, Type())
	for i := range n {
		if err := submit(s, "ann", i); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// tryApply reports whether the request could be moved to Applying.
func tryApply(s *messagetest.Shard, id uint64) bool {
	_, err := messagetest.Do[pb.Approval](s, OpDecide, &pb.ApprovalStep{Id: id, State: Applying})
	return err == nil
}

func TestRequestExpiresAndIsDeleted(t *testing.T) {
	s := newShardWithRequests(t, 1)
	if s.Now += pendingTTLSeconds * 1000; tryApply(s, 1) {
		t.Error("an expired request was approved")
	}

	s.Now += retentionSeconds * 1000
	if s.Sweep(); s.Rows() != 1 {
		t.Errorf("got %d rows, want only the row that stores the last id", s.Rows())
	}
}

func TestApplyingRequestBlocksOthersUntilItTimesOut(t *testing.T) {
	s := newShardWithRequests(t, 2)
	if first, second := tryApply(s, 1), tryApply(s, 2); !first || second {
		t.Errorf("tryApply(1), tryApply(2) = %t, %t; want true, false", first, second)
	}

	s.Now += applyTimeoutSeconds * 1000
	if first, second := tryApply(s, 1), tryApply(s, 2); first || !second {
		t.Errorf("after the timeout: tryApply(1), tryApply(2) = %t, %t; want false, true", first, second)
	}
}

func TestPendingLimitIsPerPerson(t *testing.T) {
	s := newShardWithRequests(t, maxPendingPerPerson)
	if own, other := submit(s, "ann", maxPendingPerPerson), submit(s, "bob", 0); own == nil || other != nil {
		t.Errorf("submit(ann) = %v, submit(bob) = %v; want an error only for ann", own, other)
	}
}

func TestEncodingsDoNotChange(t *testing.T) {
	at := func(s int64) *timestamppb.Timestamp { return &timestamppb.Timestamp{Seconds: s} }
	messagetest.Golden(t, "request", &pb.StoredApproval{
		Approval: &pb.Approval{
			Id: 1, State: Applied, Method: "a", Target: "b", Principal: "key:c", Person: "ann", CreatedAt: at(2), ExpiresAt: at(3),
			Needs: []string{"write"}, DecidedBy: "bob", DecidedAt: at(4), Reason: "d", Incomplete: true, Digest: []byte{5},
		},
		Change: &pb.HeldChange{Request: []byte{6}, Grants: []string{"admin"}, Differences: []*pb.ApprovalDifference{{Target: "e", Path: "/f", Before: "7", After: "8"}}},
	})

	messagetest.Golden(t, "step", &pb.ApprovalStep{Id: 1, State: Rejected, Person: "bob", Reason: "a"})
	messagetest.Golden(t, "protections", &pb.Protections{Protections: []*pb.Protection{{Kind: "flag", Pattern: "*"}}})
}
