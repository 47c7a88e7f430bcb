package limits_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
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

// A revoked key must not turn the limits off, however the policy handles outages.
func TestAsyncFailsOpenOnlyDuringOutage(t *testing.T) {
	respond := func(result *corepb.OpResult) func(*corepb.FrameRequest) fake.Reaction {
		return func(*corepb.FrameRequest) fake.Reaction {
			return fake.Reaction{Responses: []*corepb.FrameResponse{{Results: []*corepb.OpResult{result}}}}
		}
	}

	tests := map[string]struct {
		reaction func(*corepb.FrameRequest) fake.Reaction
		want     error
	}{
		"outage":        {fake.Always(fake.NoResponse), nil},
		"missing grant": {respond(&corepb.OpResult{Code: uint32(codes.PermissionDenied)}), client.ErrPermission},
		"revoked key":   {respond(&corepb.OpResult{Code: uint32(codes.Unauthenticated), Reason: "UNAUTHENTICATED"}), client.ErrUnauthenticated},
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				lease, err := proto.Marshal(&pb.LeaseResponse{
					LeaseId: 1, Granted: 16, ValidMs: 100, Leasable: true, OnUnavailable: pb.OnUnavailable_ON_UNAVAILABLE_ALLOW,
				})
				if err != nil {
					t.Fatal(err)
				}

				f := fake.New(t, "n1")
				f.SetReaction("n1", respond(&corepb.OpResult{Response: lease}))
				l := fakeclient.Dial(f, 0).Limits()

				req := limits.Request{Client: "alice"}
				if d, err := l.Async(t.Context(), req); err != nil || !d.Allowed {
					t.Fatalf("got %+v, %v; want allowed", d, err)
				}

				f.SetReaction("n1", tt.reaction)
				failsOpen := tt.want == nil
				for range 3 {
					time.Sleep(20 * time.Second) // until the lease has expired, and in the end also any cached response

					d, err := l.Async(t.Context(), req)
					if !errors.Is(err, tt.want) || d.Allowed != failsOpen || d.Fallback != failsOpen {
						t.Fatalf("got %+v, %v; want the error %v", d, err, tt.want)
					}
				}
			})
		})
	}
}
