// Package queues contains the protobuf messages of task queues, and the routing definitions that the SDK and the server share.
package queues

import "strconv"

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

// ParseID parses the decimal form of an id.
func ParseID(s string) (id ID, ok bool) {
	n, err := strconv.ParseUint(s, 10, 53)
	return ID(n), err == nil
}

// Slot returns the hash slot of the task's queue.
func (id ID) Slot() uint16 { return uint16(id) }

// String returns the decimal form.
func (id ID) String() string { return strconv.FormatUint(uint64(id), 10) }
