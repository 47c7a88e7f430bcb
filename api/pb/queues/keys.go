// Package queues has the messages of task queues, and what SDK and server must agree on to route them.
package queues

import "strconv"

// TypeID is the number of the data type in frames.
const TypeID = 4

// Numbers of the operations in the frames of SDKs. They never change. A frame goes to the shard of the queue's name, which
// is also the shard of the slot in its tasks' ids.
const (
	FrameEnqueue      = 1
	FrameEnqueueBatch = 2
	FrameLease        = 3 // of LeaseRequest.Queue alone, without waiting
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
// its own counter. So an id leads to its shard however the slots are divided.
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
