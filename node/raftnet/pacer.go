package raftnet

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// pacer is a rate limiter that several senders share. It allows no bursts: idle time earns no credit.
type pacer struct {
	rate int // bytes per second; 0 means unlimited

	mu       sync.Mutex
	nextFree time.Time // when all bytes reserved so far will have been sent
}

// wait reserves n bytes and blocks until they and all earlier reservations fit within the rate, or until ctx is done.
func (p *pacer) wait(ctx context.Context, n int) {
	if p.rate == 0 {
		return
	}

	p.mu.Lock()
	now := time.Now()
	if p.nextFree.Before(now) {
		p.nextFree = now
	}
	p.nextFree = p.nextFree.Add(time.Duration(n) * time.Second / time.Duration(p.rate))
	until := p.nextFree
	p.mu.Unlock()

	sleep.ClosedWithin(until.Sub(now), ctx.Done())
}

// minChunksPerSecond limits the size of a chunk to the bytes that the rate allows in 1/minChunksPerSecond seconds.
const minChunksPerSecond = 16

// chunkSize returns how many bytes to send at a time, at most limit. Chunks are small at a low rate, so that concurrent
// senders all make steady progress and none appears stalled.
func (p *pacer) chunkSize(limit int) int {
	if p.rate == 0 {
		return limit
	}
	return min(limit, max(p.rate/minChunksPerSecond, 1))
}
