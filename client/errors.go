package client

import (
	"github.com/holdfastdb/holdfast/api/apierror"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Error is the type of the error of every call, in all packages of the SDK. Its main fields are:
//
//	Reason     string        // the stable name of the error, such as NOT_FOUND or DISK_FULL
//	Retryable  bool          // the call had no effect, and may succeed later
//	RetryAfter time.Duration // how long to wait before that, or 0 if the cluster has not said
//
// See [apierror.Error] for all of them. The error may be wrapped, so get it with errors.As:
//
//	if e, ok := errors.AsType[*client.Error](err); ok && e.Retryable {
//		time.Sleep(max(e.RetryAfter, time.Second))
//	}
//
// To test for one kind of error, use errors.Is with a variable such as [ErrNotFound].
type Error = apierror.Error

// The kinds of errors. Every error of a call matches one of them with errors.Is.
var (
	// ErrUnavailable means that no node could serve the operation in time. The operation had no effect.
	ErrUnavailable = conn.ErrUnavailable
	// ErrOutcomeUnknown means that the operation may or may not have taken effect, because no response arrived in time.
	ErrOutcomeUnknown = conn.ErrOutcomeUnknown
	// ErrClosed means that the client was closed. The operation had no effect.
	ErrClosed = conn.ErrClosed
	// ErrInvalid means that the request is invalid.
	ErrInvalid = conn.ErrInvalid
	// ErrNotFound means that the requested object does not exist.
	ErrNotFound = conn.ErrNotFound
	// ErrGone means that a cursor is too old, or that an exported file was replaced.
	ErrGone = conn.ErrGone
	// ErrConflict means that the request conflicts with the current state, for example because a name is taken.
	ErrConflict = conn.ErrConflict
	// ErrToken means that a session token is not valid or has expired.
	ErrToken = conn.ErrToken
	// ErrApprovalRequired means that the flag or policy is protected, so the change is pending until a second person approves it.
	ErrApprovalRequired = conn.ErrApprovalRequired
	// ErrExhausted means that a limit was reached, for example because a shard's request queue is full or a user has too many
	// sessions. The operation had no effect.
	ErrExhausted = conn.ErrExhausted
	// ErrUnauthenticated means that the client's key, token or certificate is missing or not accepted. The operation is
	// not retried. It had no effect, unless the error is also an ErrOutcomeUnknown.
	ErrUnauthenticated = conn.ErrUnauthenticated
	// ErrPermission means that the client's credential lacks a grant. The error message says which one. The operation is not retried.
	ErrPermission = conn.ErrPermission
	// ErrInternal means that a node or the SDK has a bug, or that data is corrupt. The node's log may have details.
	ErrInternal = conn.ErrInternal
	// ErrHandshake is wrapped together with ErrUnavailable if the client's TLS settings do not match a node's.
	ErrHandshake = conn.ErrHandshake
)
