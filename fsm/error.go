package fsm

import (
	"errors"
	"fmt"
)

// Code classifies the result of an operation. Codes are stored in client windows: add new ones at the end and never
// change or remove one.
type Code uint8

// Result codes. An operation with any code other than OK had no effect.
const (
	OK         Code = 0
	Invalid    Code = 1  // the request is not valid; a retry fails again
	NotFound   Code = 2  // the named object does not exist
	Conflict   Code = 3  // the request contradicts the state: wrong revision, name taken, key reused for another request
	Exhausted  Code = 4  // a resource limit has been reached; retry later
	Expired    Code = 5  // the deadline passed before the frame was applied; it can be sent again as a new frame
	Stale      Code = 6  // the client has already acknowledged this frame, so its results may be gone
	WindowFull Code = 7  // the client has too many unacknowledged frames
	Skipped    Code = 8  // the call was a Noop
	Restoring  Code = 9  // the data type is being restored, or shard time is being set back; retry later
	Moved      Code = 10 // the shard has split and no longer owns all slots of the call; see MovedSlots
	Unapplied  Code = 11 // no replica could apply the command, and an operator skipped it
	Fenced     Code = 12 // a later attempt of the same request has taken over; see Fence
)

var codeNames = [...]string{
	"ok", "invalid", "not_found", "conflict", "exhausted", "expired", "stale", "window_full",
	"skipped", "restoring", "moved", "unapplied", "fenced",
}

func (c Code) String() string {
	if int(c) < len(codeNames) {
		return codeNames[c]
	}
	return fmt.Sprintf("code(%d)", uint8(c))
}

// Error is an error that the state machine returns to the client. Its code must be the same on every replica. Its
// message may be reworded in any release, so it must never be stored in a row.
type Error struct {
	Code    Code
	Message string
}

func (e *Error) Error() string { return e.Message }

// ForResult returns the message, for use in a response that has a result for each item of a batch. It is the only way in which a
// data type may read the message.
func (e *Error) ForResult() string { return e.Message }

// Errorf returns an *Error with the given code and a formatted message.
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// Err returns nil if the code is OK, and otherwise an *Error.
func (r Result) Err() error {
	if r.Code == OK {
		return nil
	}
	return &Error{Code: r.Code, Message: string(r.Body)}
}

// Errors from proposing a frame to a shard. All except ErrOutcomeUnknown guarantee that the frame was not executed and
// never will be, so the caller can retry on any node.
var (
	// ErrNotLeader means that this node is not the shard's leader.
	ErrNotLeader = errors.New("this node does not lead the shard")
	// ErrOverloaded means that a shard's queue is full, or that a client has used up its fair share or quota. Back off
	// before retrying.
	ErrOverloaded = errors.New("too many requests")
	// ErrDiskFull means that the remaining disk space is reserved for essential commands; see Op.Essential.
	ErrDiskFull = errors.New(diskFullMessage)
	// ErrTooNew means that a member of the cluster does not support the command yet.
	ErrTooNew = errors.New("the command is newer than a node of the cluster: upgrade all nodes, finalize the upgrade if it is held, then try again")
	// ErrClosed means that the shard is stopping on this node.
	ErrClosed = errors.New("the shard is closed on this node")
	// ErrOutcomeUnknown means that the frame may have been executed, or may still be executed later. It is safe to send
	// the same frame again.
	ErrOutcomeUnknown = errors.New("outcome unknown: the command may have been executed")
)

// ErrHalted means that the cause is a halted shard; see Fault. An error that wraps it also wraps one of the errors above.
var ErrHalted = errors.New("the shard has halted")

// IsSafeToRetry reports whether err guarantees that the frame had no effect and will have none. It returns false for errors that
// wrap ErrOutcomeUnknown, whatever else they wrap.
func IsSafeToRetry(err error) bool {
	if errors.Is(err, ErrOutcomeUnknown) {
		return false
	}
	return errors.Is(err, ErrNotLeader) || errors.Is(err, ErrOverloaded) || errors.Is(err, ErrDiskFull) ||
		errors.Is(err, ErrTooNew) || errors.Is(err, ErrClosed)
}
