package sessions_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// onSweep sets how node n1 handles RevokeMatching. The argument try is the request's number, starting at 1. onSweep returns a
// pointer to the list of received requests.
func onSweep(f *fake.Cluster, sweep func(try int) (*pb.RevokeMatchingResponse, error)) *[]*pb.RevokeMatchingRequest {
	var requests []*pb.RevokeMatchingRequest
	f.Nodes["n1"].Sweep = func(req *pb.RevokeMatchingRequest) (*pb.RevokeMatchingResponse, error) {
		f.Mu.Lock()
		defer f.Mu.Unlock()
		requests = append(requests, proto.Clone(req).(*pb.RevokeMatchingRequest))
		return sweep(len(requests))
	}
	return &requests
}

func TestRevokeMatchingAccumulatesProgress(t *testing.T) {
	f := fake.New(t, "n1")
	requests := onSweep(f, func(try int) (*pb.RevokeMatchingResponse, error) {
		return []*pb.RevokeMatchingResponse{
			{Scanned: 500, Revoked: 3, Unreadable: 1, Percent: 40, Next: "there"}, {Scanned: 20, Revoked: 4, Percent: 100},
		}[try-1], nil
	})

	c := fakeclient.Dial(f, 0)
	before := time.UnixMilli(1_700_000_000_000)
	var got []sessions.Sweep
	for progress, err := range c.Sessions().RevokeMatching(t.Context(), sessions.Filter{
		Type: sessions.API, Device: "tv", CreatedBefore: before, IPRange: "192.0.2.0/24",
	}, &sessions.RevokeMatchingOptions{From: "here", DryRun: true}) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, progress)
	}

	want := []sessions.Sweep{
		{Scanned: 500, Matched: 3, Unreadable: 1, Percent: 40, Next: "there"}, {Scanned: 520, Matched: 7, Unreadable: 1, Percent: 100},
	}
	if !slices.Equal(got, want) {
		t.Errorf("RevokeMatching yielded %+v, want cumulative counts", got)
	}

	for i, next := range []string{"here", "there"} {
		req := (*requests)[i]
		if req.Next != next || req.Type != "api" || req.Device != "tv" || !req.CreatedBefore.AsTime().Equal(before) || req.IpRange != "192.0.2.0/24" || !req.DryRun {
			t.Errorf("request %d: %v", i, req)
		}
	}
}

func TestRevokeMatchingStopsOnBreak(t *testing.T) {
	f := fake.New(t, "n1")
	requests := onSweep(f, func(int) (*pb.RevokeMatchingResponse, error) { return &pb.RevokeMatchingResponse{Next: "on"}, nil })

	c := fakeclient.Dial(f, 0)
	for range c.Sessions().RevokeMatching(t.Context(), sessions.Filter{Type: sessions.Web}, nil) {
		break
	}

	if len(*requests) != 1 {
		t.Errorf("got %d requests, want 1", len(*requests))
	}
}

func TestRevokeMatchingRetriesFailedSteps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		requests := onSweep(f, func(try int) (*pb.RevokeMatchingResponse, error) {
			switch try {
			case 1:
				return nil, fake.CallError(t, codes.Unavailable, "UNAVAILABLE")
			case 2:
				return nil, fake.CallError(t, codes.DeadlineExceeded, "OUTCOME_UNKNOWN")
			case 3:
				return nil, fake.CallError(t, codes.ResourceExhausted, "OVERLOADED")
			}
			return &pb.RevokeMatchingResponse{Revoked: 2, Percent: 100}, nil
		})

		c := fakeclient.Dial(f, 0)
		for progress, err := range c.Sessions().RevokeMatching(t.Context(), sessions.Filter{Type: sessions.Web}, nil) {
			if err != nil || progress.Matched != 2 || len(*requests) != 4 {
				t.Errorf("got %+v, %v after %d requests, want 2 matches after 4", progress, err, len(*requests))
			}
		}
	})
}

func TestRevokeMatchingReturnsCursorOnError(t *testing.T) {
	for name, tt := range map[string]struct {
		code   codes.Code
		reason string
		want   error
	}{
		"rejected":          {codes.InvalidArgument, "INVALID", client.ErrInvalid},
		"without a leader":  {codes.Unavailable, "UNAVAILABLE", client.ErrUnavailable},
		"too late":          {codes.DeadlineExceeded, "EXPIRED", client.ErrUnavailable},
		"unknown":           {codes.DeadlineExceeded, "OUTCOME_UNKNOWN", client.ErrOutcomeUnknown},
		"a bound, no retry": {codes.ResourceExhausted, "EXHAUSTED", client.ErrExhausted},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1")
				onSweep(f, func(try int) (*pb.RevokeMatchingResponse, error) {
					if try == 1 {
						return &pb.RevokeMatchingResponse{Scanned: 9, Next: "half"}, nil
					}
					return nil, fake.CallError(t, tt.code, tt.reason)
				})

				c := fakeclient.Dial(f, 3*time.Second)
				start := time.Now()

				steps := 0
				for progress, err := range c.Sessions().RevokeMatching(t.Context(), sessions.Filter{Type: sessions.Web}, nil) {
					if steps++; steps == 1 {
						continue
					}
					if !errors.Is(err, tt.want) || progress.Next != "half" || progress.Scanned != 9 {
						t.Errorf("got %+v, %v; want the first step's progress and the expected error", progress, err)
					}
				}

				if steps != 2 || time.Since(start) > 3*time.Second {
					t.Errorf("got %d steps in %v, want 2 within 3s", steps, time.Since(start))
				}
			})
		})
	}
}

func TestRevokeMatchingClearsCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, _ := r.login("alice", nil)
		r.streamsHang = true // no event arrives

		onSweep(f, func(int) (*pb.RevokeMatchingResponse, error) {
			r.revoke(token)
			return &pb.RevokeMatchingResponse{Revoked: 1}, nil
		})

		c := fakeclient.Dial(f, 0)
		if v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); !v.Valid {
			t.Fatalf("Validate = %+v, want valid", v)
		}

		for _, err := range c.Sessions().RevokeMatching(t.Context(), sessions.Filter{Type: sessions.Web}, nil) {
			if err != nil {
				t.Fatal(err)
			}
		}

		if v := validate(t, c, token, &sessions.ValidateOptions{MaxStale: time.Hour}); v.Valid {
			t.Error("the revoked session is still valid")
		}
	})
}

func TestPutPolicyIsRetriedUnlessItWasRejected(t *testing.T) {
	for name, tt := range map[string]struct {
		code   codes.Code
		reason string
		want   error
		tries  int
	}{
		"unknown":          {codes.DeadlineExceeded, "OUTCOME_UNKNOWN", nil, 2},
		"another revision": {codes.Aborted, "CONFLICT", client.ErrConflict, 1},
		"no effect":        {codes.Unavailable, "UNAVAILABLE", nil, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1")
				tries := 0
				f.Nodes["n1"].Put = func(*pb.PutSessionPolicyRequest) (*pb.SessionPolicy, error) {
					if tries++; tries == 1 {
						return nil, fake.CallError(t, tt.code, tt.reason)
					}
					return &pb.SessionPolicy{Type: "web"}, nil
				}

				_, err := fakeclient.Dial(f, 0).Sessions().ConfigurePolicy(t.Context(), sessions.Web, sessions.PolicyConfig{}, nil)
				if !errors.Is(err, tt.want) || tries != tt.tries {
					t.Errorf("got %v after %d attempts", err, tries)
				}
			})
		})
	}
}

func TestCanceledPutPolicyHasUnknownOutcome(t *testing.T) {
	f := fake.New(t, "n1")
	ctx, cancel := context.WithCancel(t.Context())
	f.Nodes["n1"].Put = func(*pb.PutSessionPolicyRequest) (*pb.SessionPolicy, error) {
		cancel()
		<-t.Context().Done()
		return nil, errors.New("too late")
	}

	_, err := fakeclient.Dial(f, 0).Sessions().ConfigurePolicy(ctx, sessions.Web, sessions.PolicyConfig{}, nil)
	if !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("ConfigurePolicy = %v, want ErrOutcomeUnknown", err)
	}
}
