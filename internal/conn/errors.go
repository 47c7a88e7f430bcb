package conn

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// The SDK's sentinel errors. They are documented in package client.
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

// resultErrors maps gRPC status codes to sentinel errors.
var resultErrors = map[codes.Code]error{
	codes.InvalidArgument:   ErrInvalid,
	codes.NotFound:          ErrNotFound,
	codes.Aborted:           ErrConflict,
	codes.Unauthenticated:   ErrToken,
	codes.ResourceExhausted: ErrExhausted,
	codes.Unavailable:       ErrUnavailable,
	codes.DeadlineExceeded:  ErrOutcomeUnknown,
}

// RejectedError is an error that a node returned for an operation. It wraps one of the sentinel errors above.
type RejectedError struct {
	// Reason and Holder are copied from the holdfast.v1.OpResult fields of the same names.
	Reason, Holder string

	kind    error
	message string
}

func (e *RejectedError) Error() string { return e.kind.Error() + ": " + e.message }
func (e *RejectedError) Unwrap() error { return e.kind }

// IsAuthError reports whether err is an ErrUnauthenticated or an ErrPermission.
func IsAuthError(err error) bool {
	return errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrPermission)
}

// AsAuthError converts a gRPC error to an ErrUnauthenticated or an ErrPermission. It returns nil for any other error.
func AsAuthError(err error) error {
	s := status.Convert(err)
	reason := ""
	for _, d := range s.Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok {
			reason = info.Reason
		}
	}
	return authError(s.Code(), reason, s.Message())
}

func authError(code codes.Code, reason, message string) error {
	switch {
	case code == codes.PermissionDenied:
		return &RejectedError{Reason: reason, kind: ErrPermission, message: strings.TrimPrefix(message, "permission denied: ")}
	case code == codes.Unauthenticated && reason != "TOKEN_REFUSED": // TOKEN_REFUSED is about a session token, not the client's credential
		return &RejectedError{Reason: reason, kind: ErrUnauthenticated, message: message}
	}
	return nil
}

// resultError converts the result of a failed operation to an SDK error.
func resultError(result *pb.OpResult) error {
	code := codes.Code(result.Code)
	badCredential := code == codes.Unauthenticated && result.Reason == "UNAUTHENTICATED"
	if code == codes.PermissionDenied || badCredential {
		return authError(code, result.Reason, result.Message)
	}

	if err := resultErrors[code]; err != nil {
		message := strings.TrimPrefix(result.Message, "token not accepted: ") // ErrToken's text already has this prefix
		return &RejectedError{Reason: result.Reason, Holder: result.Holder, kind: err, message: message}
	}
	return errors.New("holdfast: " + result.Message)
}

// RequireReadOnly checks the result of a request for a read-only ticket. A node below feature level 15 ignores that field of the
// request, and returns a ticket that can write.
func RequireReadOnly[T interface{ GetReadOnly() bool }](ticket T, err error) (none T, _ error) {
	if err == nil && !ticket.GetReadOnly() {
		return none, fmt.Errorf("%w: the node does not support read-only tickets: upgrade the cluster", ErrUnavailable)
	}
	return ticket, err
}
