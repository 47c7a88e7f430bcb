package serve_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Each error must get the gRPC code, reason and retry information that docs/errors.md lists for it.
func TestStatusMatchesDocumentedErrorTable(t *testing.T) {
	for name, tt := range map[string]struct {
		err       error
		code      codes.Code
		reason    string
		retryable bool
	}{
		"invalid":         {serve.Invalidf("no"), codes.InvalidArgument, "INVALID", false},
		"not found":       {fsm.Errorf(fsm.NotFound, "no"), codes.NotFound, "NOT_FOUND", false},
		"conflict":        {fsm.Errorf(fsm.Conflict, "no"), codes.Aborted, "CONFLICT", false},
		"exhausted":       {fsm.Errorf(fsm.Exhausted, "no"), codes.ResourceExhausted, "EXHAUSTED", true},
		"expired":         {fsm.Errorf(fsm.Expired, "no"), codes.DeadlineExceeded, "EXPIRED", true},
		"window":          {fsm.Errorf(fsm.WindowFull, "no"), codes.ResourceExhausted, "OVERLOADED", true},
		"overloaded":      {fsm.ErrOverloaded, codes.ResourceExhausted, "OVERLOADED", true},
		"full disk":       {fsm.ErrDiskFull, codes.ResourceExhausted, "DISK_FULL", true},
		"unknown outcome": {fsm.ErrOutcomeUnknown, codes.DeadlineExceeded, "OUTCOME_UNKNOWN", false},
		"no leader":       {fsm.ErrNotLeader, codes.Unavailable, "UNAVAILABLE", true},
		"closing":         {fsm.ErrClosed, codes.Unavailable, "UNAVAILABLE", true},
		"timeout":         {context.DeadlineExceeded, codes.Unavailable, "UNAVAILABLE", true},
		"rejected token":  {serve.Errorf(serve.TokenRejected, "expired"), codes.Unauthenticated, "TOKEN_REFUSED", false},
		"anything else":   {errors.New("bug"), codes.Internal, "INTERNAL", false},
		"another node's":  {status.Error(codes.DeadlineExceeded, "late"), codes.Internal, "INTERNAL", false}, // not a status of this request
	} {
		t.Run(name, func(t *testing.T) {
			s := status.Convert(serve.StatusOf(fmt.Errorf("do something: %w", tt.err)))
			if s.Code() != tt.code || !strings.HasPrefix(s.Message(), "do something: ") {
				t.Errorf("got %v %q, want %v", s.Code(), s.Message(), tt.code)
			}

			var info *errdetails.ErrorInfo
			var retry *errdetails.RetryInfo
			for _, d := range s.Details() {
				switch d := d.(type) {
				case *errdetails.ErrorInfo:
					info = d
				case *errdetails.RetryInfo:
					retry = d
				}
			}

			if info == nil || info.Reason != tt.reason || info.Domain != "holdfast" || info.Metadata["retryable"] != fmt.Sprint(tt.retryable) {
				t.Errorf("got details %v, want reason %s, retryable %v", info, tt.reason, tt.retryable)
			}
			if (retry != nil) != (tt.reason == "OVERLOADED") || (retry != nil && retry.RetryDelay.AsDuration() != serve.RetryAfter) {
				t.Errorf("got retry info %v", retry)
			}
		})
	}

	if serve.StatusOf(nil) != nil {
		t.Error("StatusOf(nil) is not nil")
	}
	if own := status.Error(codes.Canceled, "mine"); serve.StatusOf(own) != own { //nolint:errorlint // the same one
		t.Error("StatusOf replaced an error that already has a status")
	}
}

// docs/errors.md must have a row for each reason, and the row must contain the reason's gRPC code.
func TestDocumentedErrorTableIsComplete(t *testing.T) {
	text, err := os.ReadFile("../../docs/errors.md")
	if err != nil {
		t.Fatal(err)
	}

	for _, k := range []serve.Kind{serve.Invalid, serve.NotFound, serve.Conflict, serve.LeaseLost, serve.Duplicate, serve.ApprovalRequired, serve.Exhausted, serve.DiskFull, serve.Expired, serve.Overloaded, serve.Unavailable, serve.OutcomeUnknown, serve.TokenRejected, serve.Unauthenticated, serve.PermissionDenied, serve.Internal} {
		row := ""
		for line := range strings.Lines(string(text)) {
			if strings.HasPrefix(line, "| `"+k.Reason+"`") {
				row = line
			}
		}

		upperCode := strings.ToUpper(k.Code.String())
		if row == "" || !strings.Contains(strings.ReplaceAll(strings.ToUpper(row), "_", ""), upperCode) {
			t.Errorf("%s %v: the documented row is %q", k.Reason, k.Code, row)
		}
	}
}
