// Package queues contains the protobuf messages of task queues, and the routing definitions that the SDK and the server share.
package queues

import (
	"fmt"
	"regexp"
	"strconv"
)

// TypeID identifies this data type in request frames.
const TypeID = 4

// Operation codes in the request frames that SDKs send. They never change. An operation is routed by the hash slot of the queue's
// name. Task ids embed that slot, so routing by task id selects the same shard.
const (
	FrameEnqueue      = 1
	FrameEnqueueBatch = 2
	FrameLease        = 3 // leases only from LeaseRequest.Queue, and does not long-poll
	FrameComplete     = 4
	FrameFail         = 5
	FrameExtend       = 6
	FrameRelease      = 7
	FrameCancel       = 8
	FrameRetry        = 9
	FrameDeleteTask   = 10
	FrameUpdateTask   = 11
	FrameProgress     = 12
)

// ID identifies a task. It is counter × 65,536 + slot, where slot is the hash slot of the task's queue and each slot has
// its own sequence counter. A task's shard can therefore be found from its id alone, even after a split.
type ID uint64

// ParseID parses the decimal form of an id, or a result of [ID.MessageID].
func ParseID(s string) (id ID, ok bool) {
	const idBits = 53

	n, err := strconv.ParseUint(s, 10, idBits)
	if err == nil {
		return ID(n), true
	}

	groups := messageIDPattern.FindStringSubmatch(s)
	if groups == nil {
		return 0, false
	}

	n, err = strconv.ParseUint(groups[1]+groups[2], 16, idBits)
	return ID(n), err == nil
}

var messageIDPattern = regexp.MustCompile(`^[[:xdigit:]]{8}-[[:xdigit:]]{4}-4000-8([[:xdigit:]]{3})-([[:xdigit:]]{12})$`)

// MessageID returns the SQS message id for a task that was created at sentAt, in Unix milliseconds. It has the form of a version 4
// UUID, which clients of SQS expect. The last 60 bits are the task id. The first 48 bits are sentAt, which keeps message ids unique
// although other clusters, and this one after a restore, issue the same task ids.
func (id ID) MessageID(sentAt int64) string {
	return fmt.Sprintf("%08x-%04x-4000-8%03x-%012x", uint32(sentAt>>16), uint16(sentAt), uint64(id>>48)&0xfff, uint64(id)&(1<<48-1))
}

// Slot returns the hash slot of the task's queue.
func (id ID) Slot() uint16 { return uint16(id) }

// String returns the decimal form.
func (id ID) String() string { return strconv.FormatUint(uint64(id), 10) }
