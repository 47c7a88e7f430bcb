package raftnet

import (
	"context"
	"sync"
	"time"
)

// pacer limits the total rate of several senders.
type pacer struct {
	rate int // bytes per second; 0 means unlimited

	mu   sync.Mutex
	free time.Time // when all accepted bytes are sent at this rate
}

// wait waits until n bytes, and all bytes of earlier calls, can be sent at the rate. It returns early if ctx ends.
func (p *pacer) wait(ctx context.Context, n int) {
	if p.rate == 0 {
		return
	}

	p.mu.Lock()
	now := time.Now()
	if p.free.Before(now) {
		p.free = now
	}

	p.free = p.free.Add(time.Duration(n) * time.Second / time.Duration(p.rate))
	t := time.NewTimer(p.free.Sub(now))
	p.mu.Unlock()
	defer t.Stop()

	select {
	case <-t.C:
	case <-ctx.Done():
	}
}

// chunk returns how many bytes to send at once, at most limit. With a low rate it is small, so that many senders can
// share the rate and all make constant progress.
func (p *pacer) chunk(limit int) int {
	if p.rate == 0 {
		return limit
	}
	return min(limit, max(p.rate/16, 1))
}
