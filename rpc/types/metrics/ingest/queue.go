package ingest

import (
	"cmp"
	"context"
	"fmt"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// maxQueued limits the samples in flight on a node. A client's fair share is half of the remaining capacity after subtracting the usage
// of all other clients.
const maxQueued = 800_000

var errFull = fmt.Errorf("%w: too many samples of this client wait for their shards", fsm.ErrOverloaded)

// queue provides admission control by counting the samples in flight per client. It is safe for concurrent use.
type queue struct {
	mu        sync.Mutex
	total     int
	byAccount map[string]int
}

func newQueue() *queue { return &queue{byAccount: make(map[string]int)} }

func (q *queue) used() int64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return int64(q.total)
}

// enter counts samples as in flight until leave is called. isBurst reports whether the client already used more than half of its
// fair share.
func (q *queue) enter(ctx context.Context, samples int) (isBurst bool, leave func(), _ error) {
	share := cmp.Or(access.From(ctx), new(access.Principal)).AccountName()
	q.mu.Lock()
	defer q.mu.Unlock()

	own := q.byAccount[share]
	allowed := (maxQueued - (q.total - own)) / 2
	if own >= allowed {
		return false, nil, errFull
	}

	q.add(share, samples)
	return own > allowed/2, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.add(share, -samples)
	}, nil
}

func (q *queue) add(share string, samples int) {
	q.total += samples
	if q.byAccount[share] += samples; q.byAccount[share] == 0 {
		delete(q.byAccount, share)
	}
}
