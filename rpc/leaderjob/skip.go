package leaderjob

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
)

// A test that skips time waits for the leader jobs; see package timeskip. A job counts as working from its start until it calls Idle or
// Queue.Wait. A key of a Queue counts as working until it has been processed. Outside of such tests, none of this has any effect.

// shortDelay is the longest delay during which a key still counts as working. Such a delay is a pause within the work, such as a retry
// after a conflict, rather than a wait for a due time.
const shortDelay = 50 * time.Millisecond

type workKey struct{}

func withWork(ctx context.Context, w *timeskip.Work) context.Context {
	if w == nil {
		return ctx
	}
	return context.WithValue(ctx, workKey{}, w)
}

// Idle reports that the Job or the call of a Queue's work function that received ctx is about to wait for something other than shard
// time. A job that does not call Queue.Wait must call Idle once it has started.
func Idle(ctx context.Context) {
	w, _ := ctx.Value(workKey{}).(*timeskip.Work)
	w.End()
}

// wakeAll processes every key again, because its delay may have been skipped.
func (q *Queue) wakeAll() {
	q.mu.Lock()
	defer q.mu.Unlock()

	for key := range q.items {
		q.addLocked(key)
	}
}
