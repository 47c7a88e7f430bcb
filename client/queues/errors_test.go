package queues

import (
	"errors"
	"testing"

	"github.com/holdfastdb/holdfast/api/apierror"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestErrorsCarryTheirReason(t *testing.T) {
	duplicate := batchError(&queuespb.EnqueueResult{Reason: "DUPLICATE", DuplicateOf: "17"})

	for _, test := range []struct {
		err, kind      error
		reason, holder string
	}{
		{err: convertError(conn.FromReason("LEASE_LOST", "too late")), kind: ErrLeaseLost, reason: "LEASE_LOST"},
		{err: ErrLeaseLost, kind: conn.ErrConflict, reason: "LEASE_LOST"},
		{err: ErrCancelled, kind: conn.ErrConflict, reason: "CANCELLED"},
		{err: duplicate, kind: ErrDuplicate, reason: "DUPLICATE", holder: "17"},
		{err: duplicate, kind: conn.ErrConflict, reason: "DUPLICATE", holder: "17"},
		{err: batchError(&queuespb.EnqueueResult{Reason: "DISK_FULL"}), kind: conn.ErrExhausted, reason: "DISK_FULL"},
		{err: batchError(&queuespb.EnqueueResult{Reason: "NOT_FOUND"}), kind: conn.ErrNotFound, reason: "NOT_FOUND"},
	} {
		got, ok := errors.AsType[*apierror.Error](test.err)
		if !ok || got.Reason != test.reason || got.Holder != test.holder || !errors.Is(test.err, test.kind) {
			t.Errorf("%v: got %#v, want the reason %s, the holder %q and a match for %v", test.err, got, test.reason, test.holder, test.kind)
		}
	}
}
