package store

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// All sizes are in bytes.
const (
	// A part is flushed when it reaches maxPartSize, flushInterval after its first byte, or at the end of the body.
	maxPartSize   = 8 << 20
	flushInterval = 5 * time.Second
	// readSize is the size of each read from the body, and the initial buffer size. A full buffer grows by growthFactor.
	readSize, growthFactor = 16 << 10, 2
	// The first unpooledSize bytes of a buffer count only against the client's memory budget, not against the node's buffer pool, so
	// small files never wait for other uploads.
	unpooledSize = 64 << 10
	// If a buffer of at least minEarlyFlush bytes cannot grow, it is flushed early, rather than waiting for memory or evicting
	// other requests.
	minEarlyFlush = 1 << 20
	// bufferWaitTimeout is how long an upload without a buffer waits for one.
	bufferWaitTimeout = 30 * time.Second
)

// writeParts splits body into parts and appends them. It returns the number of bytes appended, also if reading the body fails.
func (u *Upload) writeParts(ctx context.Context, body io.Reader) (int64, error) {
	reservation := budget.FromContext(ctx)
	if err := reservation.Reserve(ctx, readSize); err != nil {
		return 0, err
	}
	defer reservation.ForceReserve(-readSize)

	start := u.File.Offset
	chunk := make([]byte, readSize)
	p := &partWriter{ctx: ctx, upload: u, reservation: reservation, buffers: u.store.apiKeyBuffers, lock: make(chan struct{}, 1)}
	if serve.IsPublic(ctx) {
		p.buffers = u.store.publicBuffers
	}

	id := string(u.File.Id)
	u.store.writers.Store(id, p)
	defer u.store.writers.CompareAndDelete(id, p)

	for {
		n, readErr := body.Read(chunk)
		err := p.add(chunk[:n], readErr != nil)
		if err == nil && readErr == nil {
			continue
		}
		if err == nil && !errors.Is(readErr, io.EOF) {
			err = serve.Errorf(serve.Unavailable, "the body has ended early: %v", readErr)
		}
		return u.File.Offset - start, err
	}
}

// partWriter buffers the body of one request, and splits it into parts. A timer flushes the buffer even if the client stalls.
type partWriter struct {
	ctx         context.Context
	upload      *Upload
	reservation *budget.Reservation
	buffers     bufferLimits

	lock      chan struct{} // a mutex that may be held during blocking calls; guards upload and the fields below
	data      []byte        // the current part; its capacity counts against the request's budget and the node's buffer pool
	startedAt time.Time     // when the current part received its first byte
	timer     *time.Timer
	err       error
}

// add buffers chunk, flushes full parts, and returns the first error of any part. After an error or the last chunk, no memory is
// reserved and no timer is pending.
func (p *partWriter) add(chunk []byte, isLast bool) error {
	p.lock <- struct{}{}
	defer func() { <-p.lock }()

	for len(chunk) > 0 && p.err == nil {
		if len(p.data) == cap(p.data) {
			p.grow()
			continue
		}

		n := min(len(chunk), cap(p.data)-len(p.data))
		p.data = append(p.data, chunk[:n]...)
		chunk = chunk[n:]
		if len(p.data) == p.limit() {
			p.flush()
		}
	}

	if isLast {
		p.flush()
	}
	return p.err
}

// limit returns the size at which the current part is flushed.
func (p *partWriter) limit() int {
	f := p.upload.File
	if f.Deferred {
		return maxPartSize
	}
	return int(min(maxPartSize, f.Size-f.Offset))
}

// grow enlarges the buffer. If no memory is available, it flushes the part instead.
func (p *partWriter) grow() {
	if p.upload.File.Phase != state.Phase_UPLOADING {
		p.err = tooLong(p.upload.File.Size)
		return
	}

	size := min(max(growthFactor*cap(p.data), readSize), p.limit())
	if len(p.data) >= minEarlyFlush && time.Since(p.startedAt) < flushInterval/(maxPartSize/minEarlyFlush) { // fast client: allocate the full size to avoid copies
		size = p.limit()
	}

	if !p.reserve(size) {
		if p.data == nil {
			p.err = budget.ErrFull
		}
		p.flush()
		return
	}

	if p.data == nil {
		p.startedAt, p.timer = time.Now(), time.AfterFunc(flushInterval, p.flushIfDue)
	}
	p.data = append(make([]byte, 0, size), p.data...)
}

// pooled returns how many bytes of a buffer count against the node's buffer pool.
func pooled(capacity int) int64 { return int64(max(capacity-unpooledSize, 0)) }

// reserve acquires the memory for a larger buffer from the client's budget and the node's buffer pool. The body is not read while it
// waits, which applies backpressure.
func (p *partWriter) reserve(capacity int) bool {
	const pollInterval = 50 * time.Millisecond

	tryReserve := p.reservation.TryReserve
	wait := bufferWaitTimeout
	switch {
	case len(p.data) >= minEarlyFlush:
		tryReserve = p.reservation.TryReserveOptional
		wait = 0
	case p.data != nil:
		// Only an upload that has a buffer is protected from eviction. If uploads that still wait for their first buffer were
		// protected too, they could fill the memory budget of public clients and deadlock.
		defer p.reservation.MarkBusy()()
		wait = flushInterval - time.Since(p.startedAt)
	}

	ctx, cancel := context.WithTimeout(p.ctx, wait)
	defer cancel()

	size := int64(capacity - cap(p.data))
	if sleep.Until(ctx, pollInterval, func() bool { return tryReserve(size) == nil }) != nil {
		return false
	}

	if !p.buffers.acquire(ctx, pooled(capacity)-pooled(cap(p.data))) {
		p.reservation.ForceReserve(-size)
		return false
	}
	return true
}

// flushIfDue is the callback of the flush timer.
func (p *partWriter) flushIfDue() {
	p.lock <- struct{}{}
	defer func() { <-p.lock }()
	if time.Since(p.startedAt) >= flushInterval { // otherwise the timer belongs to an earlier part
		p.flush()
	}
}

// flush stores the current part, and frees its memory.
func (p *partWriter) flush() {
	if p.data == nil {
		return
	}
	defer p.reservation.MarkBusy()()

	p.timer.Stop()
	p.err = cmp.Or(p.err, p.upload.append(p.ctx, p.data, nil))
	p.buffers.release(pooled(cap(p.data)))
	p.reservation.ForceReserve(-int64(cap(p.data)))
	p.data = nil
}
