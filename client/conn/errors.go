package conn

import (
	"errors"
	"strings"

	"google.golang.org/grpc/codes"

	pb "github.com/holdfastdb/holdfast/rpc/holdfastpb"
)

// The errors of the SDK. Package client describes them.
var (
	ErrUnavailable    = errors.New("holdfast: unavailable")
	ErrOutcomeUnknown = errors.New("holdfast: outcome unknown, the operation may have been executed")
	ErrClosed         = errors.New("holdfast: client closed")
	ErrInvalid        = errors.New("holdfast: invalid request")
	ErrNotFound       = errors.New("holdfast: not found")
	ErrConflict       = errors.New("holdfast: conflict")
	ErrToken          = errors.New("holdfast: token not accepted")
	ErrExhausted      = errors.New("holdfast: limit reached")
)

var resultErrors = map[codes.Code]error{
	codes.InvalidArgument: ErrInvalid, codes.NotFound: ErrNotFound, codes.Aborted: ErrConflict,
	codes.Unauthenticated: ErrToken, codes.ResourceExhausted: ErrExhausted, codes.Unavailable: ErrUnavailable, codes.DeadlineExceeded: ErrOutcomeUnknown,
}

// Refusal is the error with which a node answered an operation. It wraps one of the errors above.
type Refusal struct {
	// Reason and Holder are as in holdfast.v1.OpResult.
	Reason, Holder string

	kind    error
	message string
}

func (r *Refusal) Error() string { return r.kind.Error() + ": " + r.message }
func (r *Refusal) Unwrap() error { return r.kind }

func resultError(r *pb.OpResult) error {
	if err := resultErrors[codes.Code(r.Code)]; err != nil {
		message := strings.TrimPrefix(r.Message, "token not accepted: ") // ErrToken says so already
		return &Refusal{Reason: r.Reason, Holder: r.Holder, kind: err, message: message}
	}
	return errors.New("holdfast: " + r.Message)
}
