package queues

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func (q testQueue) maxBytes() uint64 {
	return mustApply[state.QueueInfo](q, OpGetQueue, &state.QueueRef{Queue: "q"}).Queue.Settings.GetMaxBytes()
}

func TestNewQueueHasBuiltinByteQuotaUntilOverridden(t *testing.T) {
	q := newTestQueue(t)
	q.add(&state.NewTask{})
	q.equal("the quota of a new queue", q.maxBytes(), uint64(BuiltinMaxBytes))

	mustApply[state.Settings](q, OpSetDefaultQuota, &state.Settings{MaxTasks: new(uint64(10))})
	q.equal("the quota after a default for tasks", q.maxBytes(), uint64(BuiltinMaxBytes))

	mustApply[state.Settings](q, OpSetDefaultQuota, &state.Settings{MaxBytes: new(uint64(0))})
	q.equal("the quota after it was lifted", q.maxBytes(), uint64(0))
}

func TestUpgradeAddsNoQuotaToExistingQueue(t *testing.T) {
	q := newTestQueue(t)
	q.Level = fsm.IsolationLevel - 1
	q.add(&state.NewTask{})

	q.Level = fsm.IsolationLevel
	q.add(&state.NewTask{})
	q.equal("the quota", q.maxBytes(), uint64(0))
}
