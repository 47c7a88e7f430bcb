package access

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// Quota limits the requests of an API key on one node. It is safe for concurrent use. The zero value and nil have no limits.
type Quota struct {
	perSecond, maxInProgress atomic.Uint32
	inProgress               atomic.Int64

	mu     sync.Mutex
	fullAt time.Time // GCRA's theoretical arrival time: when the bucket is full again
}

// Set changes the limits. 0 means no limit.
func (q *Quota) Set(perSecond, inProgress uint32) {
	q.maxInProgress.Store(inProgress)
	if q.perSecond.Swap(perSecond) != perSecond {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.fullAt = time.Time{}
	}
}

// Enter admits a batch of n requests, or returns fsm.ErrOverloaded if the quota is exceeded. In either case, the caller must call
// Leave once the requests have completed.
//
// If the quota allows one more request, the whole batch is admitted; otherwise a frame larger than the limit would always be rejected.
// The excess is charged against later requests.
func (q *Quota) Enter(n int) error {
	if q == nil {
		return nil
	}

	alreadyInProgress := q.inProgress.Add(int64(n)) - int64(n)
	if limit := q.maxInProgress.Load(); limit != 0 && alreadyInProgress >= int64(limit) {
		return fmt.Errorf("%w: the quota of this key is %d requests in progress on each node", fsm.ErrOverloaded, limit)
	}

	perSecond := q.perSecond.Load()
	if perSecond == 0 {
		return nil
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	now := time.Now()
	debt := max(q.fullAt.Sub(now), 0)
	if debt >= time.Second {
		return fmt.Errorf("%w: the quota of this key is %d requests per second on each node", fsm.ErrOverloaded, perSecond)
	}

	q.fullAt = now.Add(debt + time.Duration(n)*time.Second/time.Duration(perSecond))
	return nil
}

// Leave marks n requests as completed.
func (q *Quota) Leave(n int) {
	if q != nil {
		q.inProgress.Add(-int64(n))
	}
}
