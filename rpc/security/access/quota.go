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

	mu   sync.Mutex
	paid time.Time // when the requests so far would have ended at exactly perSecond
}

// Set changes the limits. 0 means no limit.
func (q *Quota) Set(perSecond, inProgress uint32) {
	q.maxInProgress.Store(inProgress)
	if q.perSecond.Swap(perSecond) != perSecond {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.paid = time.Time{}
	}
}

// Enter counts n requests that arrive together, and returns an fsm.ErrOverloaded if they must be refused. In either case,
// the caller must call Leave when they are answered. If there is room for one request, all n are admitted, or a large frame
// never would be. Later requests pay for that.
func (q *Quota) Enter(n int) error {
	if q == nil {
		return nil
	}

	others := q.inProgress.Add(int64(n)) - int64(n)
	if most := q.maxInProgress.Load(); most != 0 && others >= int64(most) {
		return fmt.Errorf("%w: the quota of this key is %d requests in progress on each node", fsm.ErrOverloaded, most)
	}

	perSecond := q.perSecond.Load()
	if perSecond == 0 {
		return nil
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	now := time.Now()
	owed := max(q.paid.Sub(now), 0)
	if owed >= time.Second {
		return fmt.Errorf("%w: the quota of this key is %d requests per second on each node", fsm.ErrOverloaded, perSecond)
	}

	q.paid = now.Add(owed + time.Duration(n)*time.Second/time.Duration(perSecond))
	return nil
}

// Leave ends n requests.
func (q *Quota) Leave(n int) {
	if q != nil {
		q.inProgress.Add(-int64(n))
	}
}
