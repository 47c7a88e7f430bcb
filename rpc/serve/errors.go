package serve

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/holdfastdb/holdfast/fsm"
)

// Kind is a row of the error table. It determines how clients see an error.
type Kind struct {
	Code codes.Code
	// Reason is a stable name for programs.
	Reason string
	// Retryable is true if repeating the request is safe and may succeed later.
	Retryable bool
}

// The error table. docs/errors.md documents it for users and must match.
var (
	Invalid          = Kind{codes.InvalidArgument, "INVALID", false}
	NotFound         = Kind{codes.NotFound, "NOT_FOUND", false}
	Gone             = Kind{codes.NotFound, "GONE", false}
	Conflict         = Kind{codes.Aborted, "CONFLICT", false}
	LeaseLost        = Kind{codes.Aborted, "LEASE_LOST", false}
	Duplicate        = Kind{codes.Aborted, "DUPLICATE", false}
	ApprovalRequired = Kind{codes.Aborted, "APPROVAL_REQUIRED", false}
	Exhausted        = Kind{codes.ResourceExhausted, "EXHAUSTED", true}
	DiskFull         = Kind{codes.ResourceExhausted, "DISK_FULL", true}
	Expired          = Kind{codes.DeadlineExceeded, "EXPIRED", true}
	Overloaded       = Kind{codes.ResourceExhausted, "OVERLOADED", true}
	FrameFull        = Kind{codes.ResourceExhausted, "FRAME_FULL", true}
	OutcomeUnknown   = Kind{codes.DeadlineExceeded, "OUTCOME_UNKNOWN", false}
	Unavailable      = Kind{codes.Unavailable, "UNAVAILABLE", true}
	TokenRejected    = Kind{codes.Unauthenticated, "TOKEN_REFUSED", false}
	Unauthenticated  = Kind{codes.Unauthenticated, "UNAUTHENTICATED", false}
	PermissionDenied = Kind{codes.PermissionDenied, "PERMISSION_DENIED", false}
	Internal         = Kind{codes.Internal, "INTERNAL", false}
)

var kinds = map[fsm.Code]Kind{
	fsm.Invalid: Invalid, fsm.NotFound: NotFound, fsm.Conflict: Conflict, fsm.Exhausted: Exhausted,
	fsm.Expired: Expired, fsm.Stale: Conflict, fsm.WindowFull: Overloaded, fsm.Skipped: Internal, fsm.Restoring: Unavailable,
	fsm.Moved: Unavailable, fsm.Unapplied: Internal,
}

// kindError is an error with a Kind.
type kindError struct {
	kind    Kind
	message string
	holder  string
}

func (e *kindError) Error() string { return e.message }

// Errorf returns an error of the given kind. Use it for errors without a code in package fsm.
func Errorf(k Kind, format string, args ...any) error {
	return &kindError{kind: k, message: fmt.Sprintf(format, args...)}
}

// DuplicateOf returns the error for a unique key that holder has taken.
func DuplicateOf(holder, message string) error { return &kindError{Duplicate, message, holder} }

// HolderOf returns the holder in an error from DuplicateOf, or "".
func HolderOf(err error) string {
	if own, ok := errors.AsType[*kindError](err); ok {
		return own.holder
	}
	return ""
}

// Invalidf returns the error for an invalid request.
func Invalidf(format string, args ...any) error { return fsm.Errorf(fsm.Invalid, format, args...) }

// ErrNoTopology is returned while a node is starting and does not know the shards yet.
var ErrNoTopology = fmt.Errorf("the node does not know the cluster yet: %w", fsm.ErrClosed)

// KindOf returns the kind of an error from a node or a state machine.
func KindOf(err error) Kind {
	var refusal *fsm.Error
	var own *kindError
	switch {
	case errors.Is(err, fsm.ErrOutcomeUnknown): // first, because a part of the request may have been executed
		return OutcomeUnknown
	case errors.As(err, &refusal):
		if refusal.Code == fsm.Exhausted && refusal.Message == fsm.ErrDiskFull.Error() { // refused in the log
			return DiskFull
		}
		if refusal.Code == fsm.Exhausted && refusal.Message == fsm.FrameFull {
			return FrameFull
		}
		return kinds[refusal.Code]
	case errors.As(err, &own):
		return own.kind
	case errors.Is(err, fsm.ErrOverloaded):
		return Overloaded
	case errors.Is(err, fsm.ErrDiskFull):
		return DiskFull
	case errors.Is(err, fsm.ErrNotLeader), errors.Is(err, fsm.ErrTooNew), errors.Is(err, fsm.ErrClosed),
		errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return Unavailable
	}

	return Internal
}

// KindOfStatus returns the kind of an error that a library found before the request reached a service, such as
// malformed JSON or an unknown path.
func KindOfStatus(code codes.Code) Kind {
	switch code {
	case codes.InvalidArgument, codes.OutOfRange:
		return Invalid
	case codes.NotFound, codes.Unimplemented:
		return NotFound
	case codes.ResourceExhausted:
		return Overloaded
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded:
		return Unavailable
	}
	return Internal
}

// FrameCode returns the code that SDKs get in frames. Kinds that mean that nothing was done and a retry is safe share a
// code.
func (k Kind) FrameCode() codes.Code {
	if k == Expired || k == Overloaded || k == FrameFull {
		return Unavailable.Code
	}
	return k.Code
}

// CodeOf returns the code of an error from a state machine, or OK for any other error and for nil.
func CodeOf(err error) fsm.Code {
	var refusal *fsm.Error
	if errors.As(err, &refusal) {
		return refusal.Code
	}
	return fsm.OK
}

// RetryAfter is how long clients should wait after an overload error.
const RetryAfter = 100 * time.Millisecond

// Failure is an error with the gRPC status that clients see.
type Failure struct {
	error
	status *status.Status
}

// GRPCStatus returns the status. Package status calls it.
func (f *Failure) GRPCStatus() *status.Status { return f.status }

func (f *Failure) Unwrap() error { return f.error }

// StatusOf adds the gRPC status to an error. It returns nil for nil.
func StatusOf(err error) error {
	if err == nil {
		return nil
	}

	var own *Failure
	if _, is := err.(interface{ GRPCStatus() *status.Status }); is || errors.As(err, &own) { //nolint:errorlint // a wrapped status is not enough
		return err
	}

	k := KindOf(err)
	info := &errdetails.ErrorInfo{Reason: k.Reason, Domain: "holdfast", Metadata: map[string]string{"retryable": "false"}}
	if k.Retryable {
		info.Metadata["retryable"] = "true"
	}

	if holder := HolderOf(err); holder != "" {
		info.Metadata["holder"] = holder
	}

	s := status.New(k.Code, err.Error())
	with, detailErr := s.WithDetails(info)
	if detailErr == nil && k == Overloaded {
		with, detailErr = with.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(RetryAfter)})
	}
	if detailErr == nil {
		s = with
	}
	return &Failure{err, s}
}

// Contain turns a panic into an error, so that a bug in one operation does not end the node. It must be deferred.
func (t *Table) Contain(err *error) {
	value := recover()
	if value == nil {
		return
	}
	if value == http.ErrAbortHandler { //nolint:errorlint // net/http compares it in the same way
		panic(value)
	}

	t.log.Error("an operation has panicked; please report this bug", "panic", fmt.Sprintf("%T", value), "stack", string(debug.Stack()))
	*err = fmt.Errorf("%w: the node has a bug, which its log describes", fsm.ErrOutcomeUnknown)
}
