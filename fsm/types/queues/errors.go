package queues

import (
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
)

// Prefixes of Conflict error messages. A command's stored result has only a code and a message, so callers recognize these
// errors by their prefix.
const (
	leaseLostPrefix = "the lease was lost"
	duplicatePrefix = "duplicate task: its unique key is held by task "
)

// ExpiresBeforeStart is the error message for a task that would expire before it is due.
const ExpiresBeforeStart = "the task would expire before it is due: expires_in counts from now, like delay"

// These texts are stored in the error field of tasks. Unlike the messages of rejected commands, they can only change with a new
// feature level.
const (
	storedTooManyLanes = "a queue can have 1000 combinations of task type and required labels: use fewer, or delete old tasks"
	storedExpiry       = "the lease expired"
	storedExpired      = "the task expired"
	storedTimeout      = "the attempt reached its timeout"
	storedDisconnect   = "the connection of the worker was closed"
	storedVisible      = "the consumer made the message visible again"
	storedRetention    = "the message has outlived its retention period"
	storedMoved        = "moved to task %d of queue %s"
	storedNoTarget     = "cannot move to queue %s: it does not exist"
	storedTargetFull   = "cannot move to queue %s: it is full"
	storedReplaced     = "replaced by task "
	storedDuplicate    = "duplicate task: its unique key is held by task "
)

// LeaseLost returns the error for a token that is not valid for the task.
func LeaseLost(id uint64) error {
	return fsm.Errorf(fsm.Conflict, "%s: task %d is no longer leased with this token; stop working on it", leaseLostPrefix, id)
}

// IsLeaseLost reports whether message is the text of a LeaseLost or Cancelled error.
func IsLeaseLost(message string) bool { return strings.HasPrefix(message, leaseLostPrefix) }

func duplicate(holder uint64) error { return fsm.Errorf(fsm.Conflict, "%s%d", duplicatePrefix, holder) }

// DuplicateOf returns the task that holds the unique key, if message is a duplicate-key error.
func DuplicateOf(message string) (holder uint64, ok bool) {
	rest, ok := strings.CutPrefix(message, duplicatePrefix)
	holder, err := strconv.ParseUint(rest, 10, 64)
	return holder, ok && err == nil
}
