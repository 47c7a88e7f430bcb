package queues

import (
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

const (
	// maxPrefetch is the number of tasks that are prefetched when the head of a long queue is not cached.
	maxPrefetch = 128
	// taskGap and bodyGap are the largest differences between the sequence numbers of two ids whose task rows or body rows are
	// read in one range scan. Bodies can be large, so bodyGap is 1: a scan never reads a body that is not needed.
	taskGap, bodyGap = 16, 1
)

// firstTask returns the task with the given id, which is the first in set. On a cache miss, it prefetches the first n tasks of
// set.
func (q *queue) firstTask(set ordered.Set, id uint64, n int) (*state.Task, error) {
	if q.tx != nil && !tasks.Cached(q.tx, idKey(id)) {
		keys, err := set.From(q.r, ordered.Key{}, min(n, maxPrefetch))
		if err != nil {
			return nil, err
		}

		ids := make([]uint64, len(keys))
		for i, k := range keys {
			ids[i] = k.ID
		}

		if err := preload(q.r, tasks, ids, taskGap); err != nil {
			return nil, err
		}
	}

	return q.task(id)
}

// preload prefetches the rows for ids, with one range scan for each run of ascending ids that are in one slot and at most gap
// apart.
func preload[T any, P message.Pointer[T]](r message.Reader, table message.Table[T, P], ids []uint64, gap uint64) error {
	run := make([]string, 0, len(ids))
	for i, id := range ids {
		run = append(run, idKey(id))
		if i+1 < len(ids) && uint16(ids[i+1]) == uint16(id) && id < ids[i+1] && ids[i+1] <= id+taskID(gap, 0) {
			continue
		}

		if err := table.Preload(r, run); err != nil {
			return err
		}
		run = run[:0]
	}
	return nil
}
