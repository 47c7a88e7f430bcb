package frames

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// An error has the same code in a frame, whether it comes directly from the node or with a gRPC status from a service.
func TestOperationErrorsHaveTheirCode(t *testing.T) {
	for name, tt := range map[string]struct {
		err  error
		code codes.Code
	}{
		"invalid":         {serve.Invalidf("bad weight"), codes.InvalidArgument},
		"not found":       {fsm.Errorf(fsm.NotFound, "no such thing"), codes.NotFound},
		"unknown outcome": {fsm.ErrOutcomeUnknown, codes.DeadlineExceeded},
		"expired":         {fsm.Errorf(fsm.Expired, "late"), codes.Unavailable},
		"overloaded":      {fsm.ErrOverloaded, codes.Unavailable},
		"exhausted":       {fsm.Errorf(fsm.Exhausted, "full"), codes.ResourceExhausted},
		"a bug":           {errors.New("oh"), codes.Internal},
	} {
		for _, err := range []error{tt.err, serve.StatusOf(tt.err)} {
			var r pb.OpResult
			setError(&r, err)
			if codes.Code(r.Code) != tt.code || r.Message != tt.err.Error() || strings.Contains(r.Message, "rpc error") {
				t.Errorf("%s: got %v %q, want %v %q", name, codes.Code(r.Code), r.Message, tt.code, tt.err)
			}
		}
	}
}
