package sessions

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestPolicySurvivesGetAndPut(t *testing.T) {
	stored := &pb.SessionPolicy{
		Type: "api", IdleTimeout: 1.001, AbsoluteTimeout: 34560000, RefreshTimeout: 3, RefreshGrace: 14,
		MaxSessions: 5, MaxDevices: 6, OnLimit: "evict_oldest", IpBinding: "exact",
		OnNetworkChange: "ignore", OnTwoNetworks: "flag", OnDeviceChange: "step_up", OnBurst: "revoke", Burst: 7,
		Revision: 8, UpdatedAt: timestamppb.New(time.Unix(9, 0)),
	}
	unlimited := proto.CloneOf(stored)
	unlimited.IdleTimeout = 0
	unlimited.MaxSessions = 0
	unlimited.MaxDevices = 0
	unlimited.Burst = 0

	for _, m := range []*pb.SessionPolicy{stored, unlimited} {
		p := policyFromProto(m)
		if p.Revision != 8 || p.UpdatedAt.Unix() != 9 {
			t.Errorf("got revision %d from %v, want 8 from second 9", p.Revision, p.UpdatedAt)
		}

		req, err := policyRequest(p.Type, p.PolicyConfig)
		if err != nil {
			t.Fatal(err)
		}

		sent := req.ProtoReflect()
		for i := range sent.Descriptor().Fields().Len() {
			field := sent.Descriptor().Fields().Get(i)
			if field.Name() == "expected_revision" {
				continue
			}

			want := m.ProtoReflect().Get(m.ProtoReflect().Descriptor().Fields().ByName(field.Name()))
			if !sent.Has(field) || !sent.Get(field).Equal(want) {
				t.Errorf("%s: sent %v (set: %v), want %v", field.Name(), sent.Get(field), sent.Has(field), want)
			}
		}
	}
}

func TestNegativeTimeoutsAreRejected(t *testing.T) {
	for _, d := range []time.Duration{-time.Second, -time.Microsecond} {
		for _, o := range []CreateOptions{{IdleTimeout: d}, {AbsoluteTimeout: d}, {RefreshTimeout: d}} {
			if _, err := createRequest("alice", o); !errors.Is(err, conn.ErrInvalid) {
				t.Errorf("%+v: got %v, want an ErrInvalid", o, err)
			}
		}

		for _, c := range []PolicyConfig{{IdleTimeout: d}, {AbsoluteTimeout: d}, {RefreshTimeout: d}, {RefreshGrace: d}} {
			if _, err := policyRequest(Web, c); !errors.Is(err, conn.ErrInvalid) {
				t.Errorf("%+v: got %v, want an ErrInvalid", c, err)
			}
		}
	}
}

func TestTimeoutsAreRoundedUpToMilliseconds(t *testing.T) {
	req, err := policyRequest(Web, PolicyConfig{AbsoluteTimeout: time.Second + time.Microsecond})
	if err != nil || req.GetAbsoluteTimeout() != 1.001 {
		t.Errorf("got %v, %v, want an absolute timeout of 1.001", req, err)
	}
}
