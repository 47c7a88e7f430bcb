package store

import (
	"cmp"
	"context"

	"golang.org/x/sync/semaphore"
)

// maxBuffers is the most memory for the parts of all uploads of a node, in bytes.
const maxBuffers = 256 << 20

// buffers limits the memory for parts. An upload takes its bytes from each of the semaphores, in order.
type buffers []*semaphore.Weighted

// newBuffers returns the limits for uploads with an API key and for public ones, given the value of --memory. Public uploads get
// half of the total. They wait for that half first, so that their queue does not delay uploads with a key.
func newBuffers(memory int) (keyed, public buffers) {
	quarter := int64(cmp.Or(memory, 4*maxBuffers) / 4)
	size := min(max(quarter, 2*maxPart), maxBuffers)

	all := semaphore.NewWeighted(size)
	return buffers{all}, buffers{semaphore.NewWeighted(size / 2), all}
}

// acquire takes n bytes, and reports whether it got them. It waits until ctx ends, but takes free bytes even after that.
func (b buffers) acquire(ctx context.Context, n int64) bool {
	if n == 0 { // a semaphore would queue this behind its waiters
		return true
	}

	for i, limit := range b {
		if !limit.TryAcquire(n) && limit.Acquire(ctx, n) != nil {
			b[:i].release(n)
			return false
		}
	}
	return true
}

func (b buffers) release(n int64) {
	for _, limit := range b {
		limit.Release(n)
	}
}
