package queues

import (
	"errors"
	"testing"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestJobForListOfIDsNeverSelectsAllTasks(t *testing.T) {
	var s Service // it has no cluster, so a request that is sent fails with ErrUnavailable
	ctx := t.Context()
	deleteDead := &queuespb.JobRequest{Queue: "q", Action: "delete", State: "dead"}

	for _, ids := range [][]string{nil, {}} {
		if _, err := s.StartJobFor(ctx, deleteDead, ids); !errors.Is(err, conn.ErrInvalid) {
			t.Errorf("StartJobFor(%#v): got %v, want ErrInvalid", ids, err)
		}
	}

	if _, err := s.StartJobFor(ctx, deleteDead, []string{"id"}); !errors.Is(err, conn.ErrUnavailable) || deleteDead.TaskIds != nil {
		t.Errorf("with an id: got %v and the ids %q in the caller's request, want a copy to be sent", err, deleteDead.TaskIds)
	}

	for _, ids := range [][]string{{}, {"id"}} {
		req := &queuespb.JobRequest{Queue: "q", TaskIds: ids}
		_, startErr := s.StartJob(ctx, req)
		_, redriveErr := s.Redrive(ctx, req)
		_, discardErr := s.Discard(ctx, req)

		for name, err := range map[string]error{"StartJob": startErr, "Redrive": redriveErr, "Discard": discardErr} {
			if !errors.Is(err, conn.ErrInvalid) {
				t.Errorf("%s with the TaskIds %q: got %v, want ErrInvalid", name, ids, err)
			}
		}
	}
}
