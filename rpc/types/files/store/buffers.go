package store

import (
	"cmp"
	"context"

	"golang.org/x/sync/semaphore"
)

// maxBufferBytes is the maximum memory for the part buffers of all uploads on a node.
const maxBufferBytes = 256 << 20

// buffers limits the memory of part buffers. It is a list of semaphores, and an upload acquires a buffer's size from each, in order.
type buffers []*semaphore.Weighted

// newBuffers returns the limits for uploads with an API key and for public uploads, given the value of --memory. Public uploads are
// limited to half of the total. They acquire their own semaphore before the shared one, so that waiting public uploads do not delay
// uploads with a key.
func newBuffers(memory int) (keyed, public buffers) {
	quarter := int64(cmp.Or(memory, 4*maxBufferBytes) / 4)
	size := min(max(quarter, 2*maxPartSize), maxBufferBytes)

	all := semaphore.NewWeighted(size)
	return buffers{all}, buffers{semaphore.NewWeighted(size / 2), all}
}

// acquire reserves n bytes, and reports whether it succeeded. It waits until ctx is done. If the bytes are free, it succeeds even
// with a done ctx.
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
