package queues

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	"github.com/holdfastdb/holdfast/fsm/types/queues/dedup"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// rowSlot implements fsm.Type.Slot.
func rowSlot(key, _ []byte) (uint16, bool) {
	if len(key) < keyHeader {
		return 0, false
	}
	return binary.BigEndian.Uint16(key[1:]), true
}

// loadRow implements fsm.Type.Load.
func loadRow(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if len(key) == 1 && key[0] == defaults.Prefix {
		return defaults.Load(tx, key, value)
	}
	if len(key) < keyHeader {
		return message.ErrUnknownKey
	}

	switch key[0] {
	case queueRows.Prefix:
		return loadQueue(tx, string(key[1:]), value)
	case setPrefix[0]:
		return ordered.Load(tx, key, value)
	case workflows.Prefix:
		return workflows.Load(tx, key, value)
	}

	for _, load := range []func(*fsm.Tx, []byte, []byte) error{outbox.Load, dedup.Load, schedules.Load} {
		if err := load(tx, key, value); !errors.Is(err, message.ErrUnknownKey) {
			return err
		}
	}
	return message.LoadInto(tx, key, value, counters, tagRows, tasks, bodies, results, positions, uniques, shares, windows, jobs, dependencies, outputs, subscribers)
}

// loadQueue stores a queue restored from a backup. It pauses the queue, because its tasks may have run since the backup was taken.
func loadQueue(tx *fsm.Tx, key string, value []byte) error {
	q, err := queueRows.Decode(value)
	if err != nil {
		return err
	}
	if key != slotKey(routing.Slot(q.Name))+q.Name || q.Settings == nil || q.Totals == nil || len(q.Depth) != numStates || len(q.ReadyByPriority) != numPriorities {
		return fmt.Errorf("%w: queue", fsm.ErrCorrupt)
	}

	if !q.Paused || q.PausedUntil != 0 {
		q.Paused = true
		q.Restored = true
		q.PausedUntil = 0
		q.PauseMs = 0
	}

	queueRows.PutNoCopy(tx, key, q)
	return nil
}
