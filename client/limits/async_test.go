package limits_test

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestAsyncDecidesFromLeaseWithoutRoundTrip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		lease, err := proto.Marshal(&pb.LeaseResponse{LeaseId: 1, Granted: 16, ValidMs: 1000, Leasable: true})
		if err != nil {
			t.Fatal(err)
		}

		f.SetReaction("n1", fake.Always(fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{{Response: lease}}}}}))
		l := fakeclient.Dial(f, 0).Limits()

		req := limits.Request{Client: "alice"}
		if d, err := l.Async(t.Context(), req); err != nil || !d.Allowed || d.Remaining != 15 {
			t.Fatalf("got %+v, %v; want 15 remaining", d, err)
		}

		f.SetReaction("n1", fake.Always(fake.NoResponse))
		begin := time.Now()

		d, err := l.Async(t.Context(), req)
		if took := time.Since(begin); err != nil || !d.Allowed || d.Fallback || d.Remaining != 14 || took != 0 {
			t.Errorf("got %+v, %v after %v; want 14 remaining at once", d, err, took)
		}
	})
}
