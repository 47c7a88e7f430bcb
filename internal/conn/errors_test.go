package conn_test

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// expectError checks that err matches want.Kind, and is a *client.Error with the reason and the retry advice of want.
func expectError(t *testing.T, err error, want client.Error) {
	t.Helper()
	got, ok := errors.AsType[*client.Error](err)
	if !ok || !errors.Is(err, want.Kind) {
		t.Fatalf("got %v, want a *client.Error that matches %v", err, want.Kind)
	}
	if got.Reason != want.Reason || got.Retryable != want.Retryable || got.RetryAfter != want.RetryAfter {
		t.Errorf("got %#v, want %#v", *got, want)
	}
}

func TestErrorOfUnaryCallSaysWhetherAndWhenToRetry(t *testing.T) {
	overloaded, err := status.New(codes.ResourceExhausted, "busy").WithDetails(
		&errdetails.ErrorInfo{Reason: "OVERLOADED"}, &errdetails.RetryInfo{RetryDelay: durationpb.New(time.Second)})
	if err != nil {
		t.Fatal(err)
	}

	for _, tt := range []struct {
		first, later error
		want         client.Error
	}{
		{first: fake.CallError(t, codes.NotFound, "GONE"), want: client.Error{Kind: client.ErrGone, Reason: "GONE"}},
		{first: fake.CallError(t, codes.Aborted, "NEW_REASON"), want: client.Error{Kind: client.ErrConflict, Reason: "NEW_REASON"}},
		{first: status.Error(codes.Unimplemented, "no such method"), want: client.Error{Kind: client.ErrInternal, Reason: "INTERNAL"}},
		{
			first: fake.CallError(t, codes.ResourceExhausted, "DISK_FULL"),
			want:  client.Error{Kind: client.ErrExhausted, Reason: "DISK_FULL", Retryable: true},
		},
		{
			first: overloaded.Err(), later: overloaded.Err(),
			want: client.Error{Kind: client.ErrUnavailable, Reason: "OVERLOADED", Retryable: true, RetryAfter: time.Second},
		},
		{first: errLost, later: overloaded.Err(), want: client.Error{Kind: client.ErrOutcomeUnknown, Reason: "OUTCOME_UNKNOWN"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			failures := append([]error{tt.first}, slices.Repeat([]error{tt.later}, 1000)...)
			_, err := attemptsOf(t, filespb.Files_PutSpace_FullMethodName, failures)
			expectError(t, err, tt.want)
		})
	}
}

func TestErrorOfFrameSaysWhetherAndWhenToRetry(t *testing.T) {
	overloaded := func(*pb.FrameRequest) fake.Reaction {
		resp := fake.Rejection(pb.FrameError_REASON_OVERLOADED, "")
		resp.Responses[0].Error.RetryAfterMs = 400
		return resp
	}

	for _, tt := range []struct {
		first func(*pb.FrameRequest) fake.Reaction
		want  client.Error
	}{
		{overloaded, client.Error{Kind: client.ErrUnavailable, Reason: "OVERLOADED", Retryable: true, RetryAfter: 400 * time.Millisecond}},
		{fake.Reject(pb.FrameError_REASON_UNKNOWN_OUTCOME, ""), client.Error{Kind: client.ErrOutcomeUnknown, Reason: "OUTCOME_UNKNOWN"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := fake.New(t, "n1")
			reactions := slices.Repeat([]func(*pb.FrameRequest) fake.Reaction{overloaded}, 100)
			reactions[0] = tt.first
			f.SetReaction("n1", f.ReactFirst(reactions...))

			_, err := connect(f, time.Second).Limits().Check(t.Context(), requestForShard(1))
			expectError(t, err, tt.want)
			if errors.Is(err, client.ErrUnavailable) != tt.want.Retryable {
				t.Errorf("got %v, want ErrUnavailable only if the call had no effect", err)
			}
		})
	}
}

func TestErrorOfCanceledCallAlsoMatchesTheContextError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		err := putFlag(ctx, conn.Of(connect(fake.New(t, "n1"), 0).Conn()).Retrying())
		expectError(t, err, client.Error{Kind: context.Canceled, Reason: "UNAVAILABLE", Retryable: true})
	})
}

func TestErrorOfTransferSaysWhenToRetry(t *testing.T) {
	err := &conn.StatusError{Status: http.StatusTooManyRequests, Header: http.Header{"Retry-After": {"2"}}}
	expectError(t, err, client.Error{Kind: client.ErrUnavailable, Reason: "UNAVAILABLE", Retryable: true, RetryAfter: 2 * time.Second})
}

func TestErrorOfStreamHasReasonAndIsNoStatus(t *testing.T) {
	fromNode := func(code codes.Code, reason string) error {
		s, err := status.New(code, "rejected").WithDetails(&errdetails.ErrorInfo{Reason: reason})
		if err != nil {
			t.Fatal(err)
		}
		return s.Err()
	}
	unavailable := client.Error{Kind: client.ErrUnavailable, Reason: "UNAVAILABLE", Retryable: true}

	for name, test := range map[string]struct {
		err  error
		want client.Error
	}{
		"no status":     {errors.New("the node does not respond"), unavailable},
		"canceled":      {status.Error(codes.Canceled, "canceled"), unavailable},
		"reset":         {status.Error(codes.Internal, "RST_STREAM"), unavailable},
		"closed client": {client.ErrClosed, client.Error{Kind: client.ErrClosed, Reason: "CLOSED"}},
		"bug in a node": {fromNode(codes.Internal, "INTERNAL"), client.Error{Kind: client.ErrInternal, Reason: "INTERNAL"}},
		"overloaded": {
			fromNode(codes.ResourceExhausted, "OVERLOADED"),
			client.Error{Kind: client.ErrUnavailable, Reason: "OVERLOADED", Retryable: true},
		},
	} {
		t.Run(name, func(t *testing.T) {
			err := conn.FromStream(test.err)
			expectError(t, err, test.want)
			if _, isStatus := status.FromError(err); isStatus {
				t.Errorf("%v is still a gRPC status", err)
			}
		})
	}
}
