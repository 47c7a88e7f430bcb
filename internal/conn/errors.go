package conn

import (
	"errors"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// The errors of the SDK. Package client describes them.
var (
	ErrUnavailable      = errors.New("holdfast: unavailable")
	ErrOutcomeUnknown   = errors.New("holdfast: outcome unknown, the operation may have been executed")
	ErrClosed           = errors.New("holdfast: client closed")
	ErrInvalid          = errors.New("holdfast: invalid request")
	ErrNotFound         = errors.New("holdfast: not found")
	ErrGone             = errors.New("holdfast: gone")
	ErrConflict         = errors.New("holdfast: conflict")
	ErrApprovalRequired = errors.New("holdfast: approval required")
	ErrToken            = errors.New("holdfast: token not accepted")
	ErrExhausted        = errors.New("holdfast: limit reached")

	ErrUnauthenticated = errors.New("holdfast: not authenticated")
	ErrPermission      = errors.New("holdfast: permission denied")
)

var resultErrors = map[codes.Code]error{
	codes.InvalidArgument: ErrInvalid, codes.NotFound: ErrNotFound, codes.Aborted: ErrConflict,
	codes.Unauthenticated: ErrToken, codes.ResourceExhausted: ErrExhausted, codes.Unavailable: ErrUnavailable, codes.DeadlineExceeded: ErrOutcomeUnknown,
}

// RejectedError is the error with which a node answered an operation. It wraps one of the errors above.
type RejectedError struct {
	// Reason and Holder are as in holdfast.v1.OpResult.
	Reason, Holder string

	kind    error
	message string
}

func (r *RejectedError) Error() string { return r.kind.Error() + ": " + r.message }
func (r *RejectedError) Unwrap() error { return r.kind }

// Denied reports whether err is an ErrUnauthenticated or an ErrPermission.
func Denied(err error) bool {
	return errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrPermission)
}

// Denial converts the error of a gRPC call to an ErrUnauthenticated or an ErrPermission. It returns nil if it is neither.
func Denial(err error) error {
	s := status.Convert(err)
	reason := ""
	for _, d := range s.Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok {
			reason = info.Reason
		}
	}
	return denial(s.Code(), reason, s.Message())
}

func denial(code codes.Code, reason, message string) error {
	switch {
	case code == codes.PermissionDenied:
		return &RejectedError{Reason: reason, kind: ErrPermission, message: strings.TrimPrefix(message, "permission denied: ")}
	case code == codes.Unauthenticated && reason != "TOKEN_REFUSED": // that is about the token of a session
		return &RejectedError{Reason: reason, kind: ErrUnauthenticated, message: message}
	}
	return nil
}

func resultError(r *pb.OpResult) error {
	if code := codes.Code(r.Code); code == codes.PermissionDenied || (code == codes.Unauthenticated && r.Reason == "UNAUTHENTICATED") {
		return denial(code, r.Reason, r.Message)
	}

	if err := resultErrors[codes.Code(r.Code)]; err != nil {
		message := strings.TrimPrefix(r.Message, "token not accepted: ") // ErrToken says so already
		return &RejectedError{Reason: r.Reason, Holder: r.Holder, kind: err, message: message}
	}
	return errors.New("holdfast: " + r.Message)
}
