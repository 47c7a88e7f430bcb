package conn

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/api/apierror"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// The SDK's sentinel errors. They are documented in package client. Each is an *apierror.Error, so that any error that wraps one
// has a reason for errors.As.
var (
	ErrUnavailable      error = &apierror.Error{Reason: "UNAVAILABLE", Message: "unavailable", Retryable: true}
	ErrOutcomeUnknown   error = &apierror.Error{Reason: "OUTCOME_UNKNOWN", Message: "outcome unknown, the operation may have been executed"}
	ErrClosed           error = &apierror.Error{Reason: "CLOSED", Message: "client closed"}
	ErrInvalid          error = &apierror.Error{Reason: "INVALID", Message: "invalid request"}
	ErrNotFound         error = &apierror.Error{Reason: "NOT_FOUND", Message: "not found"}
	ErrGone             error = &apierror.Error{Reason: "GONE", Message: "gone"}
	ErrConflict         error = &apierror.Error{Reason: "CONFLICT", Message: "conflict"}
	ErrApprovalRequired error = &apierror.Error{Reason: "APPROVAL_REQUIRED", Message: "approval required"}
	ErrToken            error = &apierror.Error{Reason: "TOKEN_REFUSED", Message: "token not accepted"}
	ErrExhausted        error = &apierror.Error{Reason: "EXHAUSTED", Message: "limit reached", Retryable: true}
	ErrUnauthenticated  error = &apierror.Error{Reason: "UNAUTHENTICATED", Message: "not authenticated"}
	ErrPermission       error = &apierror.Error{Reason: "PERMISSION_DENIED", Message: "permission denied"}
	ErrInternal         error = &apierror.Error{Reason: "INTERNAL", Message: "internal error"}
)

// kindOfReason maps the reasons in docs/errors.md to sentinel errors. It takes precedence over kindOfCode, because reasons of
// different kinds share a status code.
var kindOfReason = map[string]error{
	"INVALID":           ErrInvalid,
	"NOT_FOUND":         ErrNotFound,
	"GONE":              ErrGone,
	"CONFLICT":          ErrConflict,
	"LEASE_LOST":        ErrConflict,
	"DUPLICATE":         ErrConflict,
	"APPROVAL_REQUIRED": ErrApprovalRequired,
	"TOKEN_REFUSED":     ErrToken, // about a session token, not the client's credential
	"UNAUTHENTICATED":   ErrUnauthenticated,
	"PERMISSION_DENIED": ErrPermission,
	"EXHAUSTED":         ErrExhausted,
	"DISK_FULL":         ErrExhausted,
	"OVERLOADED":        ErrUnavailable,
	"EXPIRED":           ErrUnavailable,
	"UNAVAILABLE":       ErrUnavailable,
	"OUTCOME_UNKNOWN":   ErrOutcomeUnknown,
	"INTERNAL":          ErrInternal,
}

// kindOfCode maps gRPC status codes to sentinel errors.
var kindOfCode = map[codes.Code]error{
	codes.InvalidArgument:   ErrInvalid,
	codes.NotFound:          ErrNotFound,
	codes.Aborted:           ErrConflict,
	codes.Unauthenticated:   ErrUnauthenticated,
	codes.PermissionDenied:  ErrPermission,
	codes.ResourceExhausted: ErrExhausted,
	codes.Unavailable:       ErrUnavailable,
	codes.DeadlineExceeded:  ErrOutcomeUnknown,
	codes.Canceled:          ErrOutcomeUnknown, // the call may have been executed
}

// newError returns an error of the given kind, which must be a sentinel error. An empty reason means that of kind.
func newError(kind error, reason, message string) *apierror.Error {
	general, _ := errors.AsType[*apierror.Error](kind)

	// The text of the error already begins with that of its kind.
	message = strings.TrimPrefix(message, general.Message+": ")
	return &apierror.Error{Reason: cmp.Or(reason, general.Reason), Message: message, Retryable: general.Retryable, Kind: kind}
}

// FromReason returns the SDK error for a reason, such as that of one item of a batch. A reason that this version does not know is an
// ErrOutcomeUnknown, because it does not rule out an effect.
func FromReason(reason, message string) *apierror.Error {
	return newError(cmp.Or(kindOfReason[reason], ErrOutcomeUnknown), reason, message)
}

// FromStatus converts the error of a gRPC call or stream, which must not be nil, to an SDK error.
func FromStatus(err error) *apierror.Error {
	s := status.Convert(err)

	var info *errdetails.ErrorInfo
	var retryAfter time.Duration
	for _, detail := range s.Details() {
		switch d := detail.(type) {
		case *errdetails.ErrorInfo:
			info = d
		case *errdetails.RetryInfo:
			retryAfter = d.GetRetryDelay().AsDuration()
		}
	}

	kind := cmp.Or(kindOfReason[info.GetReason()], kindOfCode[s.Code()], ErrInternal)
	converted := newError(kind, info.GetReason(), s.Message())
	converted.RetryAfter = retryAfter
	converted.Holder = info.GetMetadata()["holder"]
	return converted
}

// FromStream converts the error that ended a stream, which must not be nil, to an SDK error. The stream must only read, so that its
// outcome is never unknown: if it broke or timed out, the error is an ErrUnavailable.
func FromStream(err error) error {
	if _, ok := errors.AsType[*apierror.Error](err); ok {
		return err
	}

	s, ok := status.FromError(err)
	if !ok {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	// gRPC reports some transport failures as internal errors. Only errors from a node have details.
	converted := FromStatus(err)
	isTransportFailure := errors.Is(converted, ErrInternal) && len(s.Details()) == 0
	if isTransportFailure || errors.Is(converted, ErrOutcomeUnknown) {
		return newError(ErrUnavailable, "", s.Message())
	}
	return converted
}

// resultError converts the result of a failed operation to an SDK error.
func resultError(result *pb.OpResult) error {
	kind := cmp.Or(kindOfCode[codes.Code(result.Code)], ErrInternal)
	if codes.Code(result.Code) == codes.Unauthenticated && result.Reason != "UNAUTHENTICATED" {
		kind = ErrToken
	}

	err := newError(kind, result.Reason, result.Message)
	err.Holder = result.Holder
	return err
}

// overloadError is a frame's rejection by a node that is shedding load. It matches no sentinel error, because the frame's outcome
// also depends on its other attempts.
type overloadError struct {
	error
	retryAfter time.Duration
}

// unavailableAfter returns the error of a frame that has timed out without an effect, given the error of its last attempt.
func unavailableAfter(last error) error {
	overload, ok := errors.AsType[overloadError](last)
	if !ok {
		return fmt.Errorf("%w: %w", ErrUnavailable, last)
	}

	err := newError(ErrUnavailable, "OVERLOADED", overload.Error())
	err.RetryAfter = overload.retryAfter
	return err
}

// IsAuthError reports whether err is an ErrUnauthenticated or an ErrPermission.
func IsAuthError(err error) bool {
	return errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrPermission)
}

// AsAuthError converts a gRPC error to an ErrUnauthenticated or an ErrPermission. It returns nil for any other error.
func AsAuthError(err error) error {
	if err == nil {
		return nil
	}
	if converted := FromStatus(err); IsAuthError(converted) {
		return converted
	}
	return nil
}

// RequireReadOnly checks the result of a request for a read-only ticket. A node below feature level 15 ignores that field of the
// request, and returns a ticket that can write.
func RequireReadOnly[T interface{ GetReadOnly() bool }](ticket T, err error) (none T, _ error) {
	if err == nil && !ticket.GetReadOnly() {
		return none, fmt.Errorf("%w: the node does not support read-only tickets: upgrade the cluster", ErrUnavailable)
	}
	return ticket, err
}
