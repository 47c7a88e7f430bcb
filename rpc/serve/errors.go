package serve

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/holdfastdb/holdfast/fsm"
)

// Kind classifies an error and determines how it is presented to clients.
type Kind struct {
	// Code is the gRPC status code.
	Code codes.Code
	// Reason is a stable, machine-readable name.
	Reason string
	// Retryable is true if retrying the request is safe and may succeed.
	Retryable bool
}

// The error kinds. docs/errors.md documents them for users and must be kept in sync.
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

// kinds maps the result codes of state machines to error kinds.
var kinds = map[fsm.Code]Kind{
	fsm.Invalid: Invalid, fsm.NotFound: NotFound, fsm.Conflict: Conflict, fsm.Exhausted: Exhausted,
	fsm.Expired: Expired, fsm.Stale: Conflict, fsm.WindowFull: Overloaded, fsm.Skipped: Internal, fsm.Restoring: Unavailable,
	fsm.Moved: Unavailable, fsm.Unapplied: Internal, fsm.Fenced: OutcomeUnknown,
}

// kindError is an error with a Kind.
type kindError struct {
	kind    Kind
	message string
	holder  string // see DuplicateOf
}

func (e *kindError) Error() string { return e.message }

// Errorf returns an error of the given kind. Use it for kinds that have no corresponding fsm.Code.
func Errorf(k Kind, format string, args ...any) error {
	return &kindError{kind: k, message: fmt.Sprintf(format, args...)}
}

// DuplicateOf returns a Duplicate error for a unique key that is already taken. holder identifies the resource that already uses the key,
// and is sent to the client in the error's metadata.
func DuplicateOf(holder, message string) error { return &kindError{Duplicate, message, holder} }

// HolderOf returns the holder in an error from DuplicateOf, or "".
func HolderOf(err error) string {
	if kindErr, ok := errors.AsType[*kindError](err); ok {
		return kindErr.holder
	}
	return ""
}

// Invalidf returns an error of kind Invalid, for a request that fails validation.
func Invalidf(format string, args ...any) error { return fsm.Errorf(fsm.Invalid, format, args...) }

// ErrNoTopology is returned while a node is starting and has no shard map yet.
var ErrNoTopology = fmt.Errorf("the node does not know the cluster yet: %w", fsm.ErrClosed)

// KindOf classifies an error from a node or a state machine. Unrecognized errors are Internal.
func KindOf(err error) Kind {
	var fsmErr *fsm.Error
	var kindErr *kindError
	switch {
	case errors.Is(err, fsm.ErrOutcomeUnknown): // takes precedence, because part of the request may have been executed
		return OutcomeUnknown
	case errors.As(err, &fsmErr):
		if fsmErr.Code == fsm.Exhausted && fsmErr.Message == fsm.ErrDiskFull.Error() { // rejected by the state machine
			return DiskFull
		}
		if fsmErr.Code == fsm.Exhausted && fsmErr.Message == fsm.FrameFull {
			return FrameFull
		}
		return kinds[fsmErr.Code]
	case errors.As(err, &kindErr):
		return kindErr.kind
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

// KindOfStatus classifies an error that a library raised before the request reached a service, such as malformed JSON
// or an unknown path.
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

// FrameCode returns the gRPC code that SDKs receive for an operation in a frame. The transient kinds Expired,
// Overloaded and FrameFull are reported as Unavailable, since the operation had no effect and is safe to retry.
func (k Kind) FrameCode() codes.Code {
	if k == Expired || k == Overloaded || k == FrameFull {
		return Unavailable.Code
	}
	return k.Code
}

// CodeOf returns the code of an error from a state machine, or OK for any other error and for nil.
func CodeOf(err error) fsm.Code {
	var fsmErr *fsm.Error
	if errors.As(err, &fsmErr) {
		return fsmErr.Code
	}
	return fsm.OK
}

// RetryAfter is how long clients should wait after an overload error.
const RetryAfter = 100 * time.Millisecond

// StatusError wraps an error with the gRPC status that is sent to the client.
type StatusError struct {
	error
	status *status.Status
}

// GRPCStatus returns the status. It lets the gRPC status package recognize the error.
func (f *StatusError) GRPCStatus() *status.Status { return f.status }

func (f *StatusError) Unwrap() error { return f.error }

// StatusOf wraps err in a StatusError, whose status has the code, reason and retry information of the error's Kind. It
// returns err unchanged if it is nil or already has a status.
func StatusOf(err error) error {
	if err == nil {
		return nil
	}

	// Keep a wrapped status only if it is a StatusError. Any other wrapped status describes a different RPC, such as a call to another
	// node.
	var failure *StatusError
	_, hasStatus := err.(interface{ GRPCStatus() *status.Status }) //nolint:errorlint // deliberately does not unwrap
	if hasStatus || errors.As(err, &failure) {
		return err
	}

	k := KindOf(err)
	info := &errdetails.ErrorInfo{Reason: k.Reason, Domain: "holdfast", Metadata: map[string]string{"retryable": strconv.FormatBool(k.Retryable)}}
	if holder := HolderOf(err); holder != "" {
		info.Metadata["holder"] = holder
	}

	s := status.New(k.Code, err.Error())
	detailed, detailErr := s.WithDetails(info)
	if detailErr == nil && k == Overloaded {
		detailed, detailErr = detailed.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(RetryAfter)})
	}
	if detailErr == nil {
		s = detailed
	}
	return &StatusError{err, s}
}

// recoverPanic recovers from a panic, logs it and stores an fsm.ErrOutcomeUnknown error in *err, so that a bug in one
// operation does not crash the node. It must be called directly by a defer statement.
func (t *Table) recoverPanic(err *error) {
	value := recover()
	if value == nil {
		return
	}
	if value == http.ErrAbortHandler { //nolint:errorlint // net/http compares it in the same way
		panic(value)
	}

	t.log.Error("an operation has panicked; please report this bug", "panic", fmt.Sprintf("%T", value), "stack", string(debug.Stack()))
	*err = fmt.Errorf("%w: internal error; see the node's log for details", fsm.ErrOutcomeUnknown)
}
