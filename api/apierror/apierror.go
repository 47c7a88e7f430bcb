// Package apierror defines the error type of the Go SDK. Package client exports it as client.Error, together with the variables
// for errors.Is, such as client.ErrNotFound.
package apierror

import "time"

// Error is the error of a call to Holdfast. It may be wrapped, so get it with errors.As. It must not be modified.
type Error struct {
	// Reason is the stable name of the error, the same as over REST and gRPC: INVALID, NOT_FOUND, GONE, CONFLICT, LEASE_LOST,
	// DUPLICATE, APPROVAL_REQUIRED, TOKEN_REFUSED, UNAUTHENTICATED, PERMISSION_DENIED, EXHAUSTED, DISK_FULL, OVERLOADED, EXPIRED,
	// UNAVAILABLE, OUTCOME_UNKNOWN or INTERNAL. The SDK adds CLOSED for a closed client, and CANCELLED for queues.ErrCancelled.
	// Later versions may add reasons.
	Reason string
	// Message describes the error for people. The text of the outermost error may have more detail.
	Message string
	// Retryable is true if the call had no effect, and the same call may succeed later. The SDK has already retried it until its
	// timeout. It is false for OUTCOME_UNKNOWN, because a new call could take effect a second time.
	Retryable bool
	// RetryAfter is how long the cluster asks clients to wait before they retry, or 0 if it has not said.
	RetryAfter time.Duration
	// Holder is the id of the task that holds the unique key, if Reason is DUPLICATE and the client may read the queue.
	Holder string
	// Kind is the variable of package client that the error matches, such as client.ErrExhausted for DISK_FULL. It is nil in those
	// variables themselves.
	Kind error
}

// Error implements error.
func (e *Error) Error() string {
	switch {
	case e.Kind == nil:
		return "holdfast: " + e.Message
	case e.Message == "":
		return e.Kind.Error()
	}
	return e.Kind.Error() + ": " + e.Message
}

// Unwrap returns Kind.
func (e *Error) Unwrap() error { return e.Kind }
