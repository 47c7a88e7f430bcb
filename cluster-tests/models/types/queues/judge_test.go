package queues

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

func TestCheckGroupsReleasesGroupAtFirstFinalState(t *testing.T) {
	at := func(ms int64) *timestamppb.Timestamp { return timestamppb.New(time.UnixMilli(ms)) }
	inGroup := &pb.NewTask{Queue: "q", Group: "g"}
	granted := &history.Op{Input: models.Request{Message: &pb.LeaseRequest{}}}
	granted.Trace.Time = time.UnixMilli(200)

	next := &task{NewTask: inGroup, final: &pb.Task{FinishedAt: at(400)}, leases: []*lease{{Task: &pb.Task{}, granted: granted}}}
	for _, c := range []struct {
		state      string
		since      int64
		violations int
	}{{"skipped", 100, 0}, {"failed", 100, 0}, {"skipped", 250, 1}, {"waiting", 100, 1}} {
		timeline := []*pb.Transition{{State: c.state, At: at(c.since)}, {State: "cancelled", At: at(300)}}
		first := &task{NewTask: inGroup, final: &pb.Task{FinishedAt: at(300), Timeline: timeline}}
		tc := newTaskChecker(nil, nil)
		tc.stored = []*task{first, next}

		tc.checkGroups()
		if len(tc.Violations) != c.violations {
			t.Errorf("%s at %d and cancelled at 300, the next task leased at 200: got %v, want %d violations", c.state, c.since, tc.Violations, c.violations)
		}
	}
}

func TestCheckKeyOverlapsReportsLeaseDuringLeaseOfCancelledHolder(t *testing.T) {
	leasedAt := func(ms int64) *task {
		granted := &history.Op{Input: models.Request{Message: &pb.LeaseRequest{LeaseSeconds: new(1.0)}}}
		granted.Trace.Time = time.UnixMilli(ms)
		return &task{NewTask: &pb.NewTask{UniqueKey: "k"}, final: &pb.Task{}, leases: []*lease{{Task: &pb.Task{Attempt: 1}, granted: granted}}}
	}

	for second, violations := range map[int64]int{1099: 1, 1100: 0} {
		tc := newTaskChecker(nil, nil)
		tc.stored = []*task{leasedAt(100), leasedAt(second)}

		tc.checkKeyOverlaps()
		if len(tc.Violations) != violations {
			t.Errorf("a lease from 100 to 1100, and the next at %d: got %v, want %d violations", second, tc.Violations, violations)
		}
	}
}
