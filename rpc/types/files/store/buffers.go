package store

import (
	"cmp"
	"context"

	"golang.org/x/sync/semaphore"
)

// maxBufferBytes is the maximum memory for the part buffers of all uploads on a node.
const maxBufferBytes = 256 << 20

// bufferLimits limits the memory of part buffers. It is a list of semaphores, and an upload acquires a buffer's size from each, in order.
type bufferLimits []*semaphore.Weighted

// newBufferLimits returns the limits for uploads with an API key and for public uploads, given the value of --memory. Public uploads are
// limited to half of the total. They acquire their own semaphore before the shared one, so that waiting public uploads do not delay
// uploads with a key.
func newBufferLimits(memory int) (keyed, public bufferLimits) {
	quarter := int64(cmp.Or(memory, 4*maxBufferBytes) / 4)
	size := min(max(quarter, 2*maxPartSize), maxBufferBytes)

	all := semaphore.NewWeighted(size)
	return bufferLimits{all}, bufferLimits{semaphore.NewWeighted(size / 2), all}
}

// acquire reserves n bytes, and reports whether it succeeded. It waits until ctx is done. If the bytes are free, it succeeds even
// with a done ctx.
func (b bufferLimits) acquire(ctx context.Context, n int64) bool {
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

func (b bufferLimits) release(n int64) {
	for _, limit := range b {
		limit.Release(n)
	}
}
